//! The DatabaseRoles service. A handler only records the request in the database's roles; the leader's loop in
//! `controller::databases` carries it out. `show.rs` describes the members for `db show` and `why`.

pub(crate) mod show;
pub(crate) mod single_member;

use super::workloads::target;
use crate::{Api, Fault, auth, tenant};
use futures_util::future::join_all;
use nodectl_controller::databases::{self, Members};
use nodectl_controller::store::StoreError;
use nodectl_model::ClusterState;
use nodectl_model::command::Rejection;
use nodectl_model::database::protocol::{Directive, Report, State, directive};
use nodectl_model::database::roles::{Phase, Roles};
use nodectl_model::database::{Change, Database};
use nodectl_model::ids::AppKey;
use nodectl_model::instance::Instance;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The leader's loop changes the same record, so a request can lose a few races.
const ATTEMPTS: u32 = 10;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

#[nodectl_macros::async_impl]
impl Members for Api {
    async fn exchange(&self, instance: &Instance, directive: &Directive) -> Option<Report> {
        self.exchange_with_member(instance, directive).await.ok()
    }
}

#[nodectl_macros::async_impl]
impl v1::database_roles_server::DatabaseRoles for Api {
    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::PrimaryChangeReply>, Status> {
        let request = request.into_inner();
        let key = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.name)? };
        Ok(Response::new(self.change_primary(&key, Order::Switchover(&request.to)).await?))
    }

    async fn failover(
        &self,
        request: Request<v1::FailoverRequest>,
    ) -> Result<Response<v1::PrimaryChangeReply>, Status> {
        let request = request.into_inner();
        let key = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.name)? };
        let order = Order::Failover { accepts_loss: request.accept_data_loss };
        Ok(Response::new(self.change_primary(&key, order).await?))
    }
}

#[derive(Clone, Copy)]
enum Order<'a> {
    /// To the member with this slot, name or node; empty for any.
    Switchover(&'a str),
    Failover {
        accepts_loss: bool,
    },
}

impl Api {
    /// The reports of the members that answer, by slot.
    pub(crate) async fn member_reports(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> BTreeMap<u32, Report> {
        self.member_reports_within(state, database, REPORT_TIMEOUT).await
    }

    /// The reports of the members that answer within `timeout`, by slot.
    pub(crate) async fn member_reports_within(
        &self,
        state: &ClusterState,
        database: &Database,
        timeout: Duration,
    ) -> BTreeMap<u32, Report> {
        let mut exchanges = Vec::new();
        for (slot, instance) in state.member_instances(database) {
            let Some(directive) = directive(state, instance) else { continue };
            exchanges.push(async move {
                let report = tokio::time::timeout(timeout, Members::exchange(self, instance, &directive));
                Some((slot, report.await.ok()??))
            });
        }
        join_all(exchanges).await.into_iter().flatten().collect()
    }

    async fn change_primary(&self, key: &AppKey, order: Order<'_>) -> Result<v1::PrimaryChangeReply, Fault> {
        auth::check_app(key)?;

        let mut attempt = 1;
        loop {
            let state = self.view(false).await?.state;
            let database = find(&state, key)?.clone();
            let reports = self.member_reports(&state, &database).await;
            let roles = match order {
                Order::Switchover(to) => plan_switchover(&state, &database, reports, to)?,
                Order::Failover { accepts_loss } => {
                    Some(plan_failover(&state, &database, &reports, accepts_loss)?)
                }
            };
            let Some(roles) = roles else { return Ok(reply(&state, &database, false)) };

            let event = roles.accepts_loss.then(|| format!("{} accepted the loss of data", self.by()));
            let change = Change::SetRoles { roles: Box::new(roles), modified: database.modified, event };
            match self.store.propose(&self.by(), change.of(key, Vec::new())).await {
                Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < ATTEMPTS => attempt += 1,
                Err(error) => return Err(error.into()),
                Ok(_) => return self.await_new_primary(&database, order).await,
            }
        }
    }

    async fn await_new_primary(
        &self,
        before: &Database,
        order: Order<'_>,
    ) -> Result<v1::PrimaryChangeReply, Fault> {
        let key = &before.key;
        let mut watch = self.store.watch();
        let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
        loop {
            let view = tokio::select! {
                view = tokio::time::timeout_at(deadline, watch.changed()) => view.ok().flatten(),
                () = self.stopping.cancelled() => None,
            };
            let Some(view) = view else {
                return Err(Fault::Unavailable(format!(
                    "the change of {key}'s primary has not finished yet: see `nodectl db show {key}`"
                )));
            };

            let database = find(&view.state, key)?;
            let roles = &database.roles;
            if roles.successor.is_some() || roles.accepts_loss || database.modified <= before.modified {
                continue;
            }
            if let Some(reason) = &roles.blocked {
                return Err(Fault::Conflict(format!("database {key} is down: {reason}")));
            }
            if roles.phase != Phase::Serving {
                continue;
            }
            if roles.primary == before.roles.primary && matches!(order, Order::Switchover(_)) {
                return Err(Fault::Conflict(format!(
                    "no standby of {key} could take over, so its primary stays: see `nodectl events {key}`"
                )));
            }
            return Ok(reply(&view.state, database, true));
        }
    }
}

fn find<'a>(state: &'a ClusterState, key: &AppKey) -> Result<&'a Arc<Database>, Fault> {
    match (state.database_with_roles(key), state.database(key)) {
        (Some(_), _) if state.app(key).is_some_and(|app| app.stopped) => Err(Fault::Conflict(format!(
            "database {key} is stopped: start it with `nodectl app start {key}`"
        ))),
        (Some(database), _) => Ok(database),
        (None, Some(other)) => Err(no_standby(&other.key)),
        (None, None) => Err(Fault::NotFound(format!("there is no database {key}: see `nodectl db ls`"))),
    }
}

fn no_standby(key: &AppKey) -> Fault {
    Fault::Conflict(format!(
        "database {key} has no standby: add two with `nodectl db resize {key} --members 3`"
    ))
}

/// `None` if the member is the primary already.
fn plan_switchover(
    state: &ClusterState,
    database: &Database,
    reports: BTreeMap<u32, Report>,
    to: &str,
) -> Result<Option<Roles>, Fault> {
    let Database { key, roles, .. } = database;
    if database.members == 1 {
        return Err(no_standby(key));
    }
    let named = if to.is_empty() { None } else { Some(slot_named(state, database, to)?) };
    let Some(primary) = roles.serving_slot() else {
        return Err(Fault::Conflict(format!(
            "database {key} cannot switch over while it is {}",
            roles.summary()
        )));
    };
    if named == Some(primary) {
        return Ok(None);
    }

    let inputs = databases::inputs(state, database, reports, Duration::ZERO);
    let Some(successor) = named.or_else(|| inputs.best_successor()) else {
        return Err(Fault::Conflict(format!(
            "no standby of {key} can take over now: see `nodectl db show {key}`"
        )));
    };
    let problem = if inputs.working_standbys().iter().all(|standby| standby.slot != successor) {
        "is not a standby that has caught up"
    } else if inputs.is_disk_full(successor) {
        "has a full disk"
    } else if inputs.draining.contains(&successor) {
        "is on a draining node"
    } else {
        return Ok(Some(Roles { successor: Some(successor), ..roles.clone() }));
    };
    Err(Fault::Conflict(format!("member {successor} of {key} {problem}: see `nodectl db show {key}`")))
}

fn plan_failover(
    state: &ClusterState,
    database: &Database,
    reports: &BTreeMap<u32, Report>,
    accepts_loss: bool,
) -> Result<Roles, Fault> {
    let Database { key, roles, .. } = database;
    let Some(reason) = &roles.blocked else {
        return Err(Fault::Conflict(format!(
            "database {key} is {}, and fails over by itself whenever that is safe: to move a working primary, \
             run `nodectl db switchover {key}`",
            roles.summary()
        )));
    };

    let has_data = |report: &Report| {
        matches!(report.state, State::Fenced | State::Standby { .. } | State::Primary { .. })
    };
    if !reports.values().any(has_data) {
        return Err(Fault::Conflict(format!(
            "no member of {key} with intact data answers: bring one back, or {}",
            show::restore_advice(state, database)
        )));
    }
    if !accepts_loss {
        return Err(Fault::Conflict(format!(
            "database {key} is down: {reason}; it recovers by itself when the missing members return. If they \
             never will, add --accept-data-loss"
        )));
    }
    Ok(Roles { accepts_loss: true, ..roles.clone() })
}

/// Resolves `2`, `postgres.2`, `main/postgres.2` or the name of a member's node.
fn slot_named(state: &ClusterState, database: &Database, text: &str) -> Result<u32, Fault> {
    let key = &database.key;
    let name = text.strip_prefix(&format!("{key}/")).unwrap_or(text);
    let number = name.strip_prefix(&format!("{}.", database.engine)).unwrap_or(name).parse::<u32>().ok();
    let node_of = |slot: u32| state.member_node(database, slot).map(|node| node.name.as_str());

    let mut slots = database.slots();
    slots.find(|slot| number == Some(*slot) || node_of(*slot) == Some(text)).ok_or_else(|| {
        let nodes: Vec<&str> = database.slots().filter_map(node_of).collect();
        Fault::NotFound(format!(
            "database {key} has no member {text:?}: use {} to {}, or one of the nodes {}",
            database.slots().start(),
            database.slots().end(),
            nodes.join(", ")
        ))
    })
}

fn reply(state: &ClusterState, database: &Database, changed: bool) -> v1::PrimaryChangeReply {
    let slot = database.roles.serving_slot().unwrap_or_default();
    v1::PrimaryChangeReply {
        changed,
        primary: format!("{}/{}.{slot}", database.key, database.engine.process()),
        node: state.member_node(database, slot).map(|node| node.name.to_string()).unwrap_or_default(),
        timeline: database.roles.last_timeline,
        is_replicated: database.roles.is_replicated,
    }
}
