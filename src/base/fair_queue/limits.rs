//! The rule that decides whether work may start. Pure.

use nodectl_model::ids::TenantName;

/// The party that a piece of work counts against.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    Cluster,
    Tenant(TenantName),
}

/// The slots for one kind of work.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most that one tenant may hold.
    pub per_tenant: usize,
    /// For all tenants together. The last half goes only to tenants that hold none, so that a few busy tenants
    /// cannot take them all.
    pub total: usize,
    /// Further slots, which only the cluster's own work uses.
    pub reserve: usize,
}

/// The reason that work cannot start. It names no other tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    #[error("this tenant is at its limit of {0} at a time")]
    Share(usize),
    #[error("this tenant has {0} running, and the free slots are kept for tenants that have none")]
    Kept(usize),
    #[error("all {0} slots are in use")]
    Full(usize),
}

impl Limits {
    /// Checks that `owner` may start one more beside the `running` work.
    ///
    /// # Errors
    /// It must wait.
    pub fn admit<'a>(&self, owner: &Owner, running: impl IntoIterator<Item = &'a Owner>) -> Result<(), Wait> {
        let (mut own, mut of_tenants) = (0, 0);
        for other in running {
            own += usize::from(other == owner);
            of_tenants += usize::from(*other != Owner::Cluster);
        }

        match owner {
            Owner::Cluster if own >= self.reserve => Err(Wait::Full(self.reserve)),
            Owner::Cluster => Ok(()),
            Owner::Tenant(_) if own >= self.per_tenant => Err(Wait::Share(self.per_tenant)),
            Owner::Tenant(_) if of_tenants >= self.total => Err(Wait::Full(self.total)),
            Owner::Tenant(_) if own > 0 && of_tenants >= self.total / 2 => Err(Wait::Kept(own)),
            Owner::Tenant(_) => Ok(()),
        }
    }
}

impl Owner {
    /// The tenant of that name. Work without a valid one counts against the default tenant.
    pub fn named(tenant: &str) -> Self {
        Self::Tenant(TenantName::new(tenant).unwrap_or_else(|_| TenantName::default_tenant()))
    }
}

impl From<&TenantName> for Owner {
    fn from(tenant: &TenantName) -> Self {
        Self::Tenant(tenant.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_tenants_leave_room_for_idle_ones_and_for_the_cluster() {
        // A letter is a tenant, and `*` the cluster.
        let owner = |name: char| if name == '*' { Owner::Cluster } else { Owner::named(&name.to_string()) };
        let limits = Limits { per_tenant: 2, total: 6, reserve: 1 };

        for (running, next, expected) in [
            ("a", 'a', Ok(())),
            ("aa", 'a', Err(Wait::Share(2))),
            ("aa", 'b', Ok(())),
            ("aab", 'b', Err(Wait::Kept(1))),
            ("ab*", 'b', Ok(())),
            ("aabcd", 'e', Ok(())),
            ("aabcde", 'f', Err(Wait::Full(6))),
            ("aabcde", '*', Ok(())),
            ("*", '*', Err(Wait::Full(1))),
        ] {
            let owners: Vec<Owner> = running.chars().map(owner).collect();
            assert_eq!(limits.admit(&owner(next), &owners), expected, "{next} beside {running}");
        }
    }
}
