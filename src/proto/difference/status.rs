//! Leaves the unchanged apps, instances and nodes out of the replies of a status watch, and restores them.
//!
//! These are not patches of bytes, because the access layer must still find the fields that it hides from viewers.

use super::{Mismatch, slice};
use crate::v1;
use std::collections::BTreeMap;

/// Removes from `reply` the entries that `previous` has too.
pub fn omit_unchanged(previous: &v1::StatusReply, reply: &mut v1::StatusReply) {
    let mut unchanged = v1::UnchangedStatus {
        apps: omit(&previous.apps, &mut reply.apps, app_key),
        nodes: omit(&previous.nodes, &mut reply.nodes, |node| node.id.clone()),
        instances: Vec::new(),
    };

    let previous_positions = positions(&previous.apps, app_key);
    for (position, app) in reply.apps.iter_mut().enumerate() {
        let Some(&before) = previous_positions.get(&app_key(app)) else { continue };
        unchanged.instances.push(v1::UnchangedInstances {
            app_position: position as u32,
            previous_app_position: before as u32,
            runs: omit(&previous.apps[before].instances, &mut app.instances, |instance| instance.id),
        });
    }
    reply.unchanged = Some(unchanged);
}

/// Returns the complete form of `reply`, given that of the `previous` one.
pub fn restore(
    previous: Option<&v1::StatusReply>,
    mut reply: v1::StatusReply,
) -> Result<v1::StatusReply, Mismatch> {
    let Some(unchanged) = reply.unchanged.take() else { return Ok(reply) };
    let previous = previous.ok_or(Mismatch)?;

    for instances in &unchanged.instances {
        let before = previous.apps.get(instances.previous_app_position as usize).ok_or(Mismatch)?;
        let app = reply.apps.get_mut(instances.app_position as usize).ok_or(Mismatch)?;
        insert(&before.instances, &mut app.instances, &instances.runs)?;
    }
    insert(&previous.apps, &mut reply.apps, &unchanged.apps)?;
    insert(&previous.nodes, &mut reply.nodes, &unchanged.nodes)?;
    Ok(reply)
}

fn app_key(status: &v1::AppStatus) -> Option<(String, String)> {
    let key = status.app.as_ref()?.key.as_ref()?;
    Some((key.tenant.clone(), key.app.clone()))
}

fn positions<T, K: Ord>(items: &[T], key: fn(&T) -> K) -> BTreeMap<K, usize> {
    items.iter().map(key).zip(0..).collect()
}

fn omit<T: PartialEq, K: Ord>(previous: &[T], items: &mut Vec<T>, key: fn(&T) -> K) -> Vec<v1::UnchangedRun> {
    let previous_positions = positions(previous, key);
    let mut runs: Vec<v1::UnchangedRun> = Vec::new();

    for (item, position) in std::mem::take(items).into_iter().zip(0_u32..) {
        let equal = previous_positions.get(&key(&item)).filter(|before| previous[**before] == item);
        let Some(previous_position) = equal.map(|before| *before as u32) else {
            items.push(item);
            continue;
        };
        match runs.last_mut() {
            Some(run)
                if run.position + run.count == position
                    && run.previous_position + run.count == previous_position =>
            {
                run.count += 1;
            }
            _ => runs.push(v1::UnchangedRun { position, previous_position, count: 1 }),
        }
    }
    runs
}

fn insert<T: Clone>(previous: &[T], items: &mut Vec<T>, runs: &[v1::UnchangedRun]) -> Result<(), Mismatch> {
    for run in runs {
        let position = run.position as usize;
        if position > items.len() {
            return Err(Mismatch);
        }
        items.splice(position..position, slice(previous, run.previous_position, run.count)?.iter().cloned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    /// Each app is a number and the ids of its instances, and has a node of its own.
    fn status(apps: Vec<(u8, Vec<u64>)>) -> v1::StatusReply {
        let mut reply = v1::StatusReply::default();
        for (number, ids) in apps {
            let key = v1::AppKey { tenant: "default".into(), app: format!("app{number}") };
            reply.nodes.push(v1::Node { id: number.to_string(), ..Default::default() });
            reply.apps.push(v1::AppStatus {
                app: Some(v1::App { key: Some(key), ..Default::default() }),
                instances: ids.into_iter().map(|id| v1::Instance { id, ..Default::default() }).collect(),
                ..Default::default()
            });
        }
        reply
    }

    fn statuses() -> impl Strategy<Value = v1::StatusReply> {
        vec((0..4_u8, vec(0..3_u64, 0..3)), 0..6).prop_map(status)
    }

    proptest! {
        #[test]
        fn any_reply_is_restored(previous in statuses(), complete in statuses()) {
            let mut reply = complete.clone();
            omit_unchanged(&previous, &mut reply);
            prop_assert_eq!(restore(Some(&previous), reply), Ok(complete));
        }
    }

    #[test]
    fn one_changed_instance_among_many_apps_is_sent_alone() {
        let previous = status((0..100).map(|number| (number, (0..50).collect())).collect());
        let mut reply = previous.clone();
        reply.apps[40].instances[7].superseded = true;

        omit_unchanged(&previous, &mut reply);
        assert!(reply.encoded_len() < 100, "{reply:?}");
        assert_eq!(restore(None, reply.clone()), Err(Mismatch));
        assert_eq!(restore(Some(&status(Vec::new())), reply), Err(Mismatch));
    }
}
