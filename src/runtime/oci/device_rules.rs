//! Detects `linux.resources.devices` rules that cgroup v1 cannot represent.
//!
//! It has one default, and exceptions from it. A rule with the default takes away only an exception that is exactly the
//! same (cgroup-v1/devices.rst; devcgroup_update_access in security/device_cgroup.c). So what takes away several is said
//! of each; one device of a range that was allowed would stay allowed, and such a list is refused.

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};

/// `None` stands for any.
#[derive(Clone, Debug, PartialEq)]
struct Exception {
    kind: LinuxDeviceType,
    major: Option<i64>,
    minor: Option<i64>,
    access: String,
}

impl Exception {
    fn of(rule: &LinuxDeviceCgroup) -> Self {
        let access = rule.access().clone().filter(|access| !access.is_empty());
        Self {
            kind: rule.typ().unwrap_or_default(),
            major: rule.major(),
            minor: rule.minor(),
            access: access.unwrap_or_else(|| "rwm".to_owned()),
        }
    }

    /// Whether the other is of all that this one is of.
    fn is_within(&self, other: &Self) -> bool {
        let within = |one: Option<i64>, other: Option<i64>| other.is_none() || one == other;
        self.kind == other.kind && within(self.major, other.major) && within(self.minor, other.minor)
    }

    fn meets(&self, other: &Self) -> bool {
        let meet = |one: Option<i64>, other: Option<i64>| one.is_none() || other.is_none() || one == other;
        self.kind == other.kind
            && meet(self.major, other.major)
            && meet(self.minor, other.minor)
            && self.access.contains(|letter| other.access.contains(letter))
    }
}

/// The list as the kernel keeps it.
///
/// # Errors
/// The first rule that would not be in force.
pub(super) fn exact(rules: &[LinuxDeviceCgroup]) -> Result<Vec<LinuxDeviceCgroup>, &LinuxDeviceCgroup> {
    let (mut allows, mut exceptions, mut exact) = (true, Vec::<Exception>::new(), Vec::new());
    for rule in rules {
        let new = Exception::of(rule);
        if new.kind == LinuxDeviceType::A {
            (allows, exceptions) = (rule.allow(), Vec::new());
        } else if rule.allow() != allows {
            exceptions.push(new);
        } else {
            for exception in exceptions.iter_mut().filter(|exception| exception.is_within(&new)) {
                let mut of_it = rule.clone();
                exact.push(of_it.set_major(exception.major).set_minor(exception.minor).clone());
                exception.access.retain(|letter| !new.access.contains(letter));
            }
            if exceptions.iter().any(|exception| exception.meets(&new)) {
                return Err(rule);
            }
        }
        exact.push(rule.clone());
    }

    Ok(exact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Which one is lost, counted from one; none: 0.
    fn lost_of(rules: Value) -> usize {
        let rules: Vec<LinuxDeviceCgroup> = serde_json::from_value(rules).unwrap();
        exact(&rules).err().map_or(0, |lost| 1 + rules.iter().position(|rule| rule == lost).unwrap())
    }

    #[test]
    fn exception_within_a_wildcard_device_rule_is_detected() {
        let none = json!({"allow": false, "access": "rwm"});
        let rule = |allow: bool, major: u32, minor: Option<u32>, access: &str| {
            let mut rule = json!({"allow": allow, "type": "c", "major": major, "access": access});
            if let Some(minor) = minor {
                rule["minor"] = minor.into();
            }
            rule
        };
        assert_eq!(lost_of(json!([])), 0);
        assert_eq!(lost_of(json!([none, rule(true, 10, None, "rwm"), rule(false, 10, Some(229), "rwm")])), 3);
        assert_eq!(lost_of(json!([none, rule(true, 10, Some(229), "rwm"), rule(false, 10, None, "rwm")])), 0);
        assert_eq!(lost_of(json!([none, rule(true, 10, None, "r"), rule(false, 10, Some(229), "w")])), 0);
        assert_eq!(
            lost_of(json!([none, rule(true, 10, Some(229), "rwm"), rule(false, 10, Some(229), "w")])),
            0
        );
        assert_eq!(lost_of(json!([none, rule(true, 10, None, "rwm"), none])), 0);

        // Where all is allowed it is the other way round.
        assert_eq!(lost_of(json!([rule(true, 10, None, "rwm"), rule(false, 10, Some(229), "rwm")])), 0);
        assert_eq!(lost_of(json!([rule(false, 10, None, "rwm"), rule(true, 10, Some(229), "rwm")])), 2);
    }
}
