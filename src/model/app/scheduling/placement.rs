//! Placement constraints, preferences and count modes, as read by the scheduler's filters and
//! scores. The only logic here is matching a constraint against one node.

use crate::cluster::node::Node;
use crate::ids::{AppName, ProcessName};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The delay between detecting a lost node and replacing its instances: longer than a node restart or a brief
/// network outage, but short enough for users.
pub const RESCHEDULE_DELAY: Duration = Duration::from_secs(10);

/// How long the shim lets an `exclusive` process run after its node sent the last confirmation request that
/// the servers granted.
pub const EXCLUSIVE_LIFE: Duration = Duration::from_secs(15);

/// The maximum age of a confirmation for starting an instance. Starting takes time, and should not begin once
/// confirmations have stopped.
pub const EXCLUSIVE_FRESH: Duration = Duration::from_secs(5);

/// After a node has been down this long, no `exclusive` process can still run on it. A down node gets no
/// confirmations, so its last one was requested earlier, and the shim kills the process within
/// [`EXCLUSIVE_LIFE`]. The remainder allows for the kill itself and for clock drift: see
/// docs/design/0005-volumes-and-exclusive.md.
pub const EXCLUSIVE_DEADLINE: Duration = Duration::from_secs(20);

/// The pool of nodes that do not specify one.
pub const DEFAULT_POOL: &str = "default";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub pool: Pools,
    /// All must hold, when an instance is placed.
    pub constraints: Vec<Constraint>,
    /// The maximum number of instances per attribute value. Instances that a rollout is replacing do not
    /// count, so an instance and its replacement may briefly share a value.
    pub max_per: BTreeMap<Attribute, u32>,
    /// The attribute to spread instances over, instead of zones.
    pub group_by: Option<Attribute>,
    pub prefer: Vec<Preference>,
    /// Affinity and anti-affinity to other apps.
    pub affinities: Vec<Affinity>,
    pub packing: Packing,
    pub extent: Extent,
    /// A deployment starts nothing unless each zone has capacity for its share.
    pub all_zones: bool,
    /// At most one copy runs: the old one is guaranteed to be gone before another starts.
    pub exclusive: bool,
    /// How long a node may be down before its instances are replaced.
    pub reschedule: Duration,
    /// The manifest sets `reschedule` to the default value, which then holds for a node that is gone too.
    pub pins_default_reschedule: bool,
    pub standby: Option<crate::app::volume::standby::StandbySpec>,
}

impl Placement {
    /// Whether the manifest sets `reschedule`.
    pub fn sets_reschedule(&self) -> bool {
        self.reschedule != RESCHEDULE_DELAY || self.pins_default_reschedule
    }
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            pool: Pools::Named(DEFAULT_POOL.into()),
            constraints: Vec::new(),
            max_per: BTreeMap::new(),
            group_by: None,
            prefer: Vec::new(),
            affinities: Vec::new(),
            packing: Packing::Spread,
            extent: Extent::Count,
            all_zones: false,
            exclusive: false,
            reschedule: RESCHEDULE_DELAY,
            pins_default_reschedule: false,
            standby: None,
        }
    }
}

/// Determines the number of instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The process's count.
    Count,
    /// This many in each zone that has eligible nodes.
    PerZone(u32),
    /// One on each eligible node.
    Everywhere,
}

impl Extent {
    /// Whether the desired count depends on the nodes.
    pub fn follows_nodes(self) -> bool {
        self != Extent::Count
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pools {
    Any,
    Named(String),
}

impl Pools {
    pub fn has(&self, node: &Node) -> bool {
        match self {
            Pools::Any => true,
            Pools::Named(name) => name == pool_of(node),
        }
    }
}

/// A node's pool, by name.
pub fn pool_of(node: &Node) -> &str {
    if node.pool.is_empty() { DEFAULT_POOL } else { &node.pool }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// Spread evenly over nodes, then prefer the node with the most free capacity.
    Spread,
    /// Prefer the node with the least free capacity.
    Binpack,
}

/// A node property that placement rules can refer to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attribute {
    /// The node's name.
    Node,
    Zone,
    Pool,
    /// `amd64`.
    Arch,
    /// `linux`.
    Os,
    Label(String),
}

impl Attribute {
    /// # Errors
    /// The problem, phrased to follow the name in a sentence.
    pub fn parse(name: &str) -> Result<Self, String> {
        Ok(match name {
            "node" => Attribute::Node,
            "zone" => Attribute::Zone,
            "pool" => Attribute::Pool,
            "arch" => Attribute::Arch,
            "os" => Attribute::Os,
            "host" | "hostname" => return Err("is called \"node\" here".into()),
            _ if name.is_empty() || name.len() > 64 => {
                return Err("must be an attribute name of 1 to 64 characters".into());
            }
            _ if name.chars().any(|c| c.is_whitespace() || c.is_control() || c == '=') => {
                return Err("has a character that is not allowed in a label name".into());
            }
            _ => Attribute::Label(name.to_owned()),
        })
    }

    pub fn as_str(&self) -> &str {
        match self {
            Attribute::Node => "node",
            Attribute::Zone => "zone",
            Attribute::Pool => "pool",
            Attribute::Arch => "arch",
            Attribute::Os => "os",
            Attribute::Label(name) => name,
        }
    }

    /// The attribute's value on `node`; `None` if the node lacks the label.
    pub fn of<'n>(&self, node: &'n Node) -> Option<&'n str> {
        let part = |at| node.platform.split('/').nth(at);
        match self {
            Attribute::Node => Some(node.name.as_str()),
            Attribute::Zone => Some(node.zone.as_str()),
            Attribute::Pool => Some(pool_of(node)),
            Attribute::Os => part(0),
            Attribute::Arch => part(1),
            Attribute::Label(name) => node.labels.get(name).map(String::as_str),
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    pub attribute: Attribute,
    pub test: Test,
}

/// A test of an attribute's value, with Marathon's semantics: a pattern matches the whole value, and a node
/// without the attribute fails all tests except `Not`, `Unlike` and `Exists(false)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    Equals(String),
    Not(String),
    In(Vec<String>),
    Like(Pattern),
    Unlike(Pattern),
    Exists(bool),
}

impl Constraint {
    pub fn holds(&self, node: &Node) -> bool {
        let value = self.attribute.of(node);
        match &self.test {
            Test::Equals(wanted) => value == Some(wanted),
            Test::Not(other) => value != Some(other),
            Test::In(wanted) => value.is_some_and(|value| wanted.iter().any(|w| w == value)),
            Test::Like(pattern) => value.is_some_and(|value| pattern.matches(value)),
            Test::Unlike(pattern) => value.is_none_or(|value| !pattern.matches(value)),
            Test::Exists(wanted) => value.is_some() == *wanted,
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.attribute;
        match &self.test {
            Test::Equals(value) => write!(f, "{name} = {value}"),
            Test::Not(value) => write!(f, "{name} other than {value}"),
            Test::In(values) => write!(f, "{name} in {}", values.join(", ")),
            Test::Like(pattern) => write!(f, "{name} like {pattern}"),
            Test::Unlike(pattern) => write!(f, "{name} unlike {pattern}"),
            Test::Exists(true) => write!(f, "a label {name}"),
            Test::Exists(false) => write!(f, "no label {name}"),
        }
    }
}

/// A regular expression that matches a whole value. It uses bytes and ASCII classes, so its cost is bounded
/// and its meaning does not depend on Unicode tables.
#[derive(Clone)]
pub struct Pattern(Arc<Compiled>);

struct Compiled {
    text: String,
    regex: regex::bytes::Regex,
}

/// Longer ones are a mistake; the bound on the compiled form is what bounds memory.
const PATTERN_BYTES_MAX: usize = 256;
const PATTERN_COMPILED_BYTES_MAX: usize = 256 * 1024;

impl Pattern {
    /// # Errors
    /// The problem, phrased to follow the key's name in a sentence.
    pub fn new(text: &str) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("is longer than {PATTERN_BYTES_MAX} characters"));
        }

        let compile = |text: &str| {
            regex::bytes::RegexBuilder::new(text)
                .unicode(false)
                .size_limit(PATTERN_COMPILED_BYTES_MAX)
                .dfa_size_limit(PATTERN_COMPILED_BYTES_MAX)
                .build()
        };
        // Compile it unwrapped first, so that an unbalanced parenthesis cannot close the wrapping group.
        match compile(text).and_then(|_| compile(&format!("^(?:{text})$"))) {
            Ok(regex) => Ok(Self(Arc::new(Compiled { text: text.to_owned(), regex }))),
            Err(regex::Error::CompiledTooBig(_)) => Err(format!("is too large a pattern: {text:?}")),
            Err(error) => {
                // The last line is the message; earlier lines only point at the position.
                let reason = error.to_string();
                let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
                Err(format!("must be a regular expression, such as \"ssd|nvme\"; {text:?} is not: {reason}"))
            }
        }
    }

    pub fn matches(&self, value: &str) -> bool {
        self.0.regex.is_match(value.as_bytes())
    }

    pub fn as_str(&self) -> &str {
        &self.0.text
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.text == other.0.text
    }
}
impl Eq for Pattern {}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.text)
    }
}
impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.text)
    }
}

/// Nodes on which the constraint holds get `weight` points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preference {
    pub constraint: Constraint,
    /// 1 to 100.
    pub weight: u32,
}

/// The default weight: the middle of the range.
pub const DEFAULT_WEIGHT: u32 = 50;

/// Affinity or anti-affinity to another app. One-sided: it does not affect the other app's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    pub app: AppName,
    /// `None`: any process of the app.
    pub process: Option<ProcessName>,
    pub away: bool,
    /// Nodes with the same value of this attribute count as near each other.
    pub per: Attribute,
    /// A constraint, and not only a preference.
    pub required: bool,
    /// 1 to 100.
    pub weight: u32,
}

impl Affinity {
    /// `db`, `db/main`.
    pub fn to(&self) -> String {
        match &self.process {
            Some(process) => format!("{}/{process}", self.app),
            None => self.app.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_is_anchored_and_size_limited() {
        let pattern = Pattern::new("ssd|nvme").expect("a pattern");
        assert!(pattern.matches("ssd") && pattern.matches("nvme"));
        assert!(!pattern.matches("ssd2") && !pattern.matches("assd"));
        assert!(Pattern::new("web-.*").expect("a pattern").matches("web-\u{e9}"));
        assert_eq!(Pattern::new(&"a".repeat(300)), Err("is longer than 256 characters".into()));

        let large = Pattern::new("(?:a{1000}){1000}").expect_err("too large");
        assert!(large.starts_with("is too large a pattern"), "{large}");
        let wrong = Pattern::new("a(").expect_err("no pattern");
        assert!(wrong.starts_with("must be a regular expression"), "{wrong}");
        assert!(Pattern::new("a)|(b").is_err());
    }
}
