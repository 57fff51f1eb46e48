//! Ends an operation's own cordon or drain of a node.

use crate::Error;
use crate::attempt::Attempt;
use nodectl_model::cluster::node::Node;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::operation::NodeMode;

/// Ends those of `modes` that no later command has asked for.
pub(crate) fn end(attempt: &mut Attempt, node: &Node, modes: &[NodeMode]) -> Result<(), Error> {
    let key_of = |mode: &NodeMode| attempt.operation.mode_override_key(&node.name, *mode);
    let mut own = modes.to_vec();
    own.retain(|mode| attempt.state.setting(&key_of(mode)).is_none());
    if own.is_empty() {
        return Ok(());
    }

    // These changes fail if such a command arrives first, and the step is then repeated.
    let guards = own.iter().map(|mode| SettingChange::remove(key_of(mode)).if_version(0)).collect();
    let reopen = Action::SetNodeMode {
        node: node.id,
        cordoned: own.contains(&NodeMode::Cordoned).then_some(false),
        draining: own.contains(&NodeMode::Draining).then_some(false),
        drain_deadline: None,
        drain_parallel: None,
    };
    match attempt.propose(Action::ChangeSettings(guards).followed_by(Some(reopen))) {
        Err(Error::Conflict(cause)) => Err(Error::Unavailable(cause)),
        result => result,
    }
}
