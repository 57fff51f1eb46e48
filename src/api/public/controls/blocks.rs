//! Adds, removes and lists blocked clients.

use super::{Planned, describe_networks, parse_networks};
use crate::public::dry_runs::forecast;
use crate::public::scope::Scope;
use crate::public::workloads::rollout::deploy::check_not_leaving;
use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::controls::Network;
use nodectl_model::ingress::controls::blocks::{Blocks, is_in_effect};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::syntax::quantity::Span;
use nodectl_proto::v1;
use std::time::Duration;

/// Ten years, which keeps every expiry a valid date.
const DURATION_MS_MAX: u64 = 3650 * 86_400_000;

pub(super) fn plan_add(
    state: &ClusterState,
    request: &v1::AddBlocksRequest,
    now_ms: u64,
) -> Result<Planned, Fault> {
    let app = list_owner(state, &Scope::of(&request.tenant)?, &request.app)?;
    let networks = required_networks(&request.networks)?;
    if let Some(network) = networks.iter().find(|network| network.is_everyone()) {
        return Err(Fault::Invalid(format!(
            "{network} is every client: close an app with `nodectl app maintenance on`, and let some through with --allow"
        )));
    }

    let expires_at_ms = (request.duration_ms > 0).then(|| now_ms + request.duration_ms.min(DURATION_MS_MAX));
    let entries = networks.iter().map(|network| (*network, expires_at_ms));
    let writes = state.plan_blocks(app.as_ref(), now_ms, |blocks| blocks.extend(entries))?;

    let end = match expires_at_ms {
        Some(at_ms) => format!("for {}", Span(Duration::from_millis(at_ms - now_ms))),
        None => "until it is removed".to_owned(),
    };
    let block = format!("{} for {}, {end}", describe_networks(&networks), describe_owner(app.as_ref()));
    forecast::set_summary(format!("Blocks {block}."));
    Ok(Planned {
        writes,
        summary: format!("blocked {block}"),
        warnings: addition_warnings(state, app.as_ref(), &networks, expires_at_ms),
    })
}

fn addition_warnings(
    state: &ClusterState,
    app: Option<&AppKey>,
    networks: &[Network],
    expires_at_ms: Option<u64>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let trusted = trusted_proxies(state);
    let has_proxy = |network: &&Network| trusted.iter().any(|it| it.covers(network) || network.covers(it));
    if let Some(network) = networks.iter().find(has_proxy) {
        warnings.push(format!(
            "{network} has a trusted proxy: that is blocked, but not the HTTP clients that it names"
        ));
    }

    let source = auth::current().and_then(|call| call.source);
    if let Some(own) = source.filter(|own| networks.iter().any(|network| network.contains(*own))) {
        warnings.push(format!("this includes your own address, {own}; the API's port stays open to it"));
    }

    let present = state.blocks(app);
    let had_no_end = |network: &&Network| present.get(*network) == Some(&None);
    if let Some(network) = networks.iter().find(had_no_end).filter(|_| expires_at_ms.is_some()) {
        warnings.push(format!("the block of {network} had no end, and now has one"));
    }
    warnings
}

pub(super) fn plan_removal(
    state: &ClusterState,
    request: &v1::RemoveBlocksRequest,
    now_ms: u64,
) -> Result<Planned, Fault> {
    let scope = Scope::of(&request.tenant)?;
    let app = list_owner(state, &scope, &request.app)?;
    let networks = required_networks(&request.networks)?;
    let owner = describe_owner(app.as_ref());

    let mut lists = visible_lists(state, &scope, app.as_ref(), now_ms);
    let own = state.blocks(app.as_ref());
    if let Some(missing) = networks.iter().find(|network| !own.contains_key(*network)) {
        let hint =
            find_cover(&scope, &lists, missing).unwrap_or_else(|| "see `nodectl ingress block ls`".into());
        return Err(Fault::NotFound(format!("{missing} is not on the list for {owner}: {hint}")));
    }

    let remove = |blocks: &mut Blocks| {
        for network in &networks {
            blocks.remove(network);
        }
    };
    for (_, blocks) in lists.iter_mut().filter(|(other, _)| *other == app) {
        remove(blocks);
    }
    // A search for each of thousands would take seconds.
    let warnings =
        networks.iter().take(5).filter_map(|network| find_cover(&scope, &lists, network)).collect();
    Ok(Planned {
        writes: state.plan_blocks(app.as_ref(), now_ms, remove)?,
        summary: format!("unblocked {} for {owner}", describe_networks(&networks)),
        warnings,
    })
}

pub(super) fn list(
    state: &ClusterState,
    request: &v1::ListBlocksRequest,
    now_ms: u64,
) -> Result<v1::BlockList, Fault> {
    let scope = Scope::of(&request.tenant)?;
    let app = match request.app.as_str() {
        "" => None,
        name => Some(&scope.app(state, name)?.key),
    };

    let mut reply = v1::BlockList::default();
    for (app, blocks) in visible_lists(state, &scope, app, now_ms) {
        let app = app.map(|app| scope.name(&app)).unwrap_or_default();
        reply.blocks.extend(blocks.into_iter().map(|(network, expires_at_ms)| v1::BlockedNetwork {
            network: network.to_string(),
            app: app.clone(),
            expires_at_ms,
        }));
    }
    Ok(reply)
}

/// Describes the change of one list, for a dry run.
pub(super) fn effect(before: &ClusterState, after: &ClusterState, app: Option<&AppKey>) -> Option<String> {
    let old = before.blocks(app);
    let new = after.blocks(app);
    let is_added = |network: &Network| old.get(network) != new.get(network);
    let added: Vec<Network> = new.keys().copied().filter(is_added).collect();
    let removed: Vec<Network> = old.keys().copied().filter(|network| !new.contains_key(network)).collect();

    // An addition also drops expired entries.
    let (verb, networks) = if added.is_empty() { ("Unblocks", removed) } else { ("Blocks", added) };
    (!networks.is_empty())
        .then(|| format!("{verb} {} for {}.", describe_networks(&networks), describe_owner(app)))
}

pub(super) fn trusted_proxies(state: &ClusterState) -> Vec<Network> {
    let texts = IngressOption::TrustedProxies.get(state).into_iter().flat_map(|list| list.split(','));
    // The option was validated when it was set.
    texts.filter_map(|text| text.parse().ok()).collect()
}

/// The app whose list a request changes; `None` for the cluster's list.
fn list_owner(state: &ClusterState, scope: &Scope, name: &str) -> Result<Option<AppKey>, Fault> {
    if name.is_empty() && scope.is_cluster() {
        return Ok(None);
    }
    if name.is_empty() {
        return Err(Fault::Denied(
            "the list for all apps belongs to the cluster's administrators, not to a tenant: name an app with -a".into(),
        ));
    }

    let app = &scope.app(state, name)?.key;
    state.check_not_database(app)?;
    check_not_leaving(state, app)?;
    Ok(Some(app.clone()))
}

fn required_networks(texts: &[String]) -> Result<Vec<Network>, Fault> {
    if texts.is_empty() {
        return Err(Fault::Invalid("specify an IP address or a network, such as 203.0.113.0/24".into()));
    }
    parse_networks(texts)
}

/// The entries in effect, by list: the cluster's, and that of `app` or else those of all apps.
fn visible_lists(
    state: &ClusterState,
    scope: &Scope,
    app: Option<&AppKey>,
    now_ms: u64,
) -> Vec<(Option<AppKey>, Blocks)> {
    let mut owners = Vec::new();
    if scope.is_cluster() {
        owners.push(None);
    }
    let apps = state.apps.keys().filter(|key| scope.shows(key) && app.is_none_or(|app| app == *key));
    owners.extend(apps.cloned().map(Some));

    let with_blocks = |owner: Option<AppKey>| {
        let mut blocks = state.blocks(owner.as_ref());
        blocks.retain(|_, expires_at_ms| is_in_effect(*expires_at_ms, now_ms));
        (owner, blocks)
    };
    owners.into_iter().map(with_blocks).collect()
}

/// Describes an entry that blocks `network`.
fn find_cover(scope: &Scope, lists: &[(Option<AppKey>, Blocks)], network: &Network) -> Option<String> {
    lists.iter().find_map(|(app, blocks)| {
        let entry = blocks.keys().find(|entry| entry.covers(network))?;
        let owner =
            app.as_ref().map_or_else(|| describe_owner(None), |app| format!("app {}", scope.name(app)));
        Some(format!("the entry {entry} for {owner} blocks {network}"))
    })
}

fn describe_owner(app: Option<&AppKey>) -> String {
    app.map_or_else(|| "all apps".to_owned(), |app| format!("app {app}"))
}
