//! The Addresses service. It only adds and removes records; `controller::addresses` places them.

use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::addresses::Hosts;
use nodectl_model::ClusterState;
use nodectl_model::address::{ADDRESSES_MAX, EVER_USED, FloatingAddress, NodeRequest, Target, parse_ip};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::records::ADDRESS;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_proto::v1;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// A node probes for one second.
const CHECK_WITHIN: Duration = Duration::from_secs(5);
const PLACED_WITHIN: Duration = Duration::from_secs(5);
const REASONS_SHOWN: usize = 5;

#[nodectl_macros::async_impl]
impl v1::addresses_server::Addresses for Api {
    async fn add(
        &self,
        request: Request<v1::AddAddressRequest>,
    ) -> Result<Response<v1::FloatingAddress>, Status> {
        Ok(Response::new(self.add_address(request.into_inner()).await?))
    }

    async fn list(
        &self,
        _: Request<v1::ListAddressesRequest>,
    ) -> Result<Response<v1::FloatingAddressList>, Status> {
        let state = self.view_of_here().await?.state;
        let addresses =
            state.floating_addresses().into_iter().map(|record| to_wire(&state, record)).collect();
        Ok(Response::new(v1::FloatingAddressList { addresses }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveAddressRequest>,
    ) -> Result<Response<v1::FloatingAddress>, Status> {
        let address = parse_ip(&request.get_ref().address).map_err(Fault::Invalid)?;
        let state = self.view(false).await?.state;
        let key = FloatingAddress::key_of(address);
        let setting = state.setting(&key).ok_or_else(|| {
            Fault::NotFound(format!(
                "there is no floating address {address}: see `nodectl ingress address ls`"
            ))
        })?;
        let removed = match setting.readable(&ADDRESS) {
            Some(record) => to_wire(&state, FloatingAddress::new(record.target())),
            None => v1::FloatingAddress { address: address.to_string(), ..Default::default() },
        };

        self.write_settings(vec![SettingWrite::remove(key)]).await?;
        Ok(Response::new(removed))
    }
}

impl Api {
    async fn add_address(&self, request: v1::AddAddressRequest) -> Result<v1::FloatingAddress, Fault> {
        self.store.view().state.refuse_in_trial("floating addresses")?;
        let target =
            Target::parse(&request.address, &request.interface, request.routed).map_err(Fault::Invalid)?;
        let state = self.view(false).await?.state;
        state.check_outside_effect("hold floating addresses")?;
        if self.dialer.is_none() {
            return Err(Fault::Conflict(
                "a floating address needs a cluster: create one with `nodectl init`".into(),
            ));
        }

        let known = state.floating_addresses();
        match known.iter().find(|record| record.address == target.address) {
            Some(record) if record.target() == target => return Ok(to_wire(&state, record.clone())),
            Some(record) => {
                return Err(Fault::Conflict(format!(
                    "{} exists with other options: run `nodectl ingress address rm {}` first",
                    record.target(),
                    record.address
                )));
            }
            None if known.len() >= ADDRESSES_MAX => {
                return Err(Fault::Invalid(format!("the limit is {ADDRESSES_MAX} floating addresses")));
            }
            None => {}
        }

        let warnings = self.check_address(&state, &target).await?;
        let record = FloatingAddress::new(target);
        let write = ADDRESS.set(record.key(), &record).if_version(0);
        self.write_settings(vec![write, SettingWrite::set(EVER_USED, "")]).await?;

        let placed = tokio::time::timeout(PLACED_WITHIN, self.placed_address(&record)).await.ok().flatten();
        Ok(v1::FloatingAddress { warnings, ..placed.unwrap_or_else(|| to_wire(&state, record)) })
    }

    /// Returns the reasons of the nodes that cannot serve the address.
    async fn check_address(&self, state: &ClusterState, target: &Target) -> Result<Vec<String>, Fault> {
        let mut nodes: Vec<_> = state.nodes.values().filter(|node| node.status == NodeStatus::Up).collect();
        nodes.sort_by_key(|node| node.name.clone());
        let mut calls = Vec::new();
        for node in &nodes {
            let call = Hosts::call(self, node.id, NodeRequest::Check(target.clone()));
            calls.push(tokio::time::timeout(CHECK_WITHIN, call));
        }

        let (mut reasons, mut can_serve) = (Vec::new(), false);
        for (node, reply) in nodes.into_iter().zip(join_all(calls).await) {
            let Ok(Some(reply)) = reply else {
                reasons.push(format!("{} does not answer", node.name));
                continue;
            };
            if let Some(user) = reply.used_by {
                return Err(Fault::Conflict(format!(
                    "{} is in use by {user}: choose a free address",
                    target.address
                )));
            }
            match reply.reports.into_iter().find_map(|report| report.problem) {
                _ if node.witness => {}
                Some(problem) => reasons.push(format!("{} {problem}", node.name)),
                None => can_serve = true,
            }
        }

        reasons.truncate(REASONS_SHOWN);
        if can_serve {
            return Ok(reasons);
        }
        let hint = match target.interface {
            None => ". For a network in which the nodes have no address, use --interface",
            Some(_) => "",
        };
        Err(Fault::Conflict(format!("no node can serve {target}: {}{hint}", reasons.join("; "))))
    }

    /// Waits until the leader has chosen a holder, or found none.
    async fn placed_address(&self, added: &FloatingAddress) -> Option<v1::FloatingAddress> {
        let mut views = self.store.watch();
        loop {
            let state = views.changed().await?.state;
            let record: FloatingAddress = state.readable(&ADDRESS, &added.key())?;
            if record.holder.is_some() || record.problem.is_some() {
                return Some(to_wire(&state, record));
            }
        }
    }
}

fn to_wire(state: &ClusterState, record: FloatingAddress) -> v1::FloatingAddress {
    let holder = record.holder.and_then(|id| state.nodes.get(&id));
    v1::FloatingAddress {
        address: record.target().to_string(),
        interface: record.interface.unwrap_or_default(),
        routed: record.is_routed,
        holder: holder.map(|node| node.name.to_string()).unwrap_or_default(),
        problem: record.problem.unwrap_or_default(),
        warnings: Vec::new(),
    }
}
