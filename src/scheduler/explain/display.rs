//! Formats `why` explanations as text.

use super::{Candidates, Explanation, Finding, NodeStanding, Standing};
use nodectl_model::app::DeploymentStatus;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::reason::Reason;
use nodectl_model::resources::{Bytes, Cpu};
use std::fmt;
use std::time::Duration;

/// A duration in its largest unit: `12 s`, `3 min`, `5 h`, `2 d`.
pub(super) struct Span(pub Duration);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        match seconds {
            0..120 => write!(f, "{seconds} s"),
            120..7200 => write!(f, "{} min", seconds / 60),
            7200..172_800 => write!(f, "{} h", seconds / 3600),
            _ => write!(f, "{} d", seconds / 86_400),
        }
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, finding) in self.findings.iter().enumerate() {
            if at > 0 {
                writeln!(f)?;
            }
            write!(f, "{finding}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::Unknown(text) | Finding::History(text) => f.write_str(text),
            Finding::NothingWanted { app, why: reason } => {
                write!(f, "{app} runs no instances because {reason}")
            }
            Finding::Deploying { release, waits_for, gives_up_in, .. } => {
                write!(f, "v{release} is being deployed and is waiting: {waits_for}")?;
                match gives_up_in {
                    Some(left) => write!(f, " (deadline in {})", Span(*left)),
                    None => Ok(()),
                }
            }
            Finding::LastDeployment { release, status, message, ago, .. } => {
                let verdict = match status {
                    DeploymentStatus::Done => "done",
                    DeploymentStatus::Failed => "failed",
                    DeploymentStatus::Reverted => "reverted",
                    DeploymentStatus::Cancelled => "cancelled",
                    DeploymentStatus::Running => "running",
                };
                write!(f, "the last deployment, of v{release}, {verdict} {} ago: {message}", Span(*ago))
            }
            Finding::Held { failed, serving } => write!(
                f,
                "v{failed} failed and was not reverted because auto_revert is off: \
                 only the instances that v{serving} has left serve; deploy again or roll back"
            ),
            Finding::Counts { process, ready, wanted } if ready > wanted => {
                write!(f, "{process}: {ready} ready, {wanted} wanted")
            }
            Finding::Counts { process, ready, wanted } => {
                write!(f, "{process}: {ready} of {wanted} ready")
            }
            Finding::Later { process, alone: true, left } => write!(
                f,
                "{process}: it is exclusive, so its replacement starts within {}, once the old lease has expired",
                Span(*left)
            ),
            Finding::Later { process, left, .. } => {
                write!(f, "{process}: instances on down nodes will be replaced in {}", Span(*left))
            }
            Finding::Unplaced(unplaced) => unplaced.fmt(f),
            Finding::Choice(candidates) => candidates.fmt(f),
            Finding::Instance(standing) => standing.fmt(f),
            Finding::Node(node) => node.fmt(f),
        }
    }
}

/// The maximum number of nodes listed by name.
const NAMED: usize = 5;

impl fmt::Display for Candidates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let refused = !self.refused.by_reason.is_empty();
        if self.open.is_empty() {
            return write!(f, "no node can take another instance: {}", self.refused);
        }

        let named: Vec<&str> = self.open.iter().take(NAMED).map(|name| name.as_str()).collect();
        write!(f, "another instance could be placed on {}", named.join(", "))?;
        if self.open.len() > NAMED {
            write!(f, " and {} more", self.open.len() - NAMED)?;
        }

        if self.refused.bound {
            f.write_str(", the only node with its data")?;
        } else if refused {
            write!(f, "; other nodes: {}", self.refused)?;
        }

        Ok(())
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (#{}, v{}) on {} ", self.name, self.id, self.release, self.node)?;
        let since = Span(self.since);
        let message = if self.message.is_empty() { String::new() } else { format!(": {}", self.message) };
        if self.node_is_down {
            write!(f, "was last seen {:?}, and its node is down", self.phase)?;
        } else if self.desired == Desired::Stop {
            f.write_str("is stopping")?;
        } else {
            match self.phase {
                Phase::Pending => {
                    write!(f, "was placed {since} ago and is not yet acknowledged by its node")?
                }
                // Its time counts from the placement, and the instance has run since then.
                Phase::Preparing if self.failures > 0 => write!(f, "is preparing to start again{message}")?,
                Phase::Preparing => write!(f, "has been preparing for {since}{message}")?,
                Phase::Starting => write!(f, "has been starting for {since} and is not ready yet{message}")?,
                // A ready instance with a message is degraded.
                Phase::Running if self.ready => write!(f, "has been running for {since}{message}")?,
                Phase::Running => write!(f, "has been running for {since} and is not ready{message}")?,
                Phase::Backoff => self.backoff(f)?,
                Phase::Stopping => f.write_str("is stopping")?,
                Phase::Stopped => f.write_str("is gone")?,
            }
        }

        // The reason for a placement says nothing about a later failure.
        if self.desired == Desired::Stop {
            write!(f, "; cause: {}", self.cause)?;
        } else if !self.node_is_down && (self.ready || self.phase == Phase::Pending) {
            write!(f, "; reason for its placement: {}", self.cause)?;
        }
        if self.failures > 0 && !self.log_tail.is_empty() {
            write!(f, "; its last lines:\n{}", self.log_tail.join("\n"))?;
        }

        Ok(())
    }
}

impl Standing {
    fn backoff(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exit = self.last_exit.as_ref().map_or_else(|| "ended".to_owned(), ToString::to_string);
        if self.message.has(Reason::NotRestarted) {
            return write!(f, "{exit} and is {}", self.message);
        }
        f.write_str(&exit)?;
        if self.failures > 0 {
            write!(f, " ({} failed in a row)", self.failures)?;
        }
        match self.retry_in {
            None if !self.message.is_empty() => write!(f, "; {}", self.message),
            Some(wait) if wait > Duration::ZERO => write!(f, " and restarts in {}", Span(wait)),
            _ => f.write_str(" and is restarting"),
        }
    }
}

impl fmt::Display for NodeStanding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = if self.status == NodeStatus::Up { "up" } else { "down" };
        write!(f, "{} is {status}", self.name)?;
        if self.witness {
            f.write_str(", a witness: it votes and runs nothing")?;
        }

        if self.draining {
            f.write_str(", being drained")?;
        } else if self.cordoned {
            f.write_str(", cordoned: it takes no new instances")?;
        }

        write!(
            f,
            "; free: {} of {} CPU, {} of {} memory; instances: {}",
            Cpu(self.free.cpu_milli),
            Cpu(self.capacity.cpu_milli),
            Bytes(self.free.memory_bytes),
            Bytes(self.capacity.memory_bytes),
            self.instances
        )
    }
}
