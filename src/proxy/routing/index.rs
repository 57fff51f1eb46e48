//! Finds the first matching rule without looking at rules of other hosts or prefixes.
//!
//! A lookup costs one hash probe per host label and path segment at most, whatever the number of rules.
//!
//! The most specific host decides the tenant: a request for another tenant's host never falls through to the
//! default tenant's wildcards or rules without a host. Claims keep all other tenants' hosts from overlapping.

use nodectl_model::routes::Rule;
use std::collections::HashMap;

/// Positions of rules, by host and path prefix.
#[derive(Debug, Default)]
pub struct Index {
    exact: HashMap<Box<str>, Paths>,
    /// Keyed by the suffix with its dot: `.example.com`.
    wildcard: HashMap<Box<str>, Paths>,
    longest_wildcard: usize,
    any_host: Paths,
}

/// The rules of one host. Each list is in ascending order.
#[derive(Debug, Default)]
struct Paths {
    root: Vec<usize>,
    by_prefix: HashMap<Box<[u8]>, Vec<usize>>,
    /// Stops the probes early for a very long path.
    longest_prefix: usize,
    /// The host belongs to a tenant other than the default one.
    is_exclusive: bool,
}

impl Index {
    pub fn new(rules: &[Rule]) -> Self {
        let mut index = Self::default();
        for (position, rule) in rules.iter().enumerate() {
            let paths = match rule.host.as_deref().map(|host| (host, host.strip_prefix('*'))) {
                None => &mut index.any_host,
                Some((host, None)) => index.exact.entry(host.into()).or_default(),
                Some((_, Some(suffix))) => {
                    index.longest_wildcard = index.longest_wildcard.max(suffix.len());
                    index.wildcard.entry(suffix.into()).or_default()
                }
            };
            paths.is_exclusive |= !rule.to.app.tenant.is_default();

            match rule.path.strip_suffix('/').unwrap_or(&rule.path) {
                "" => paths.root.push(position),
                prefix => {
                    paths.longest_prefix = paths.longest_prefix.max(prefix.len());
                    paths.by_prefix.entry(prefix.as_bytes().into()).or_default().push(position);
                }
            }
        }

        index
    }

    /// Whether a rule names `host`, exactly or with a wildcard.
    pub fn has_host(&self, host: &str) -> bool {
        self.exact.contains_key(host)
            || host.match_indices('.').any(|(at, _)| self.wildcard.contains_key(&host[at..]))
    }

    /// Returns the lowest position whose host and prefix fit and for which `accepts` holds.
    pub fn find(&self, host: &str, path: &[u8], mut accepts: impl FnMut(usize) -> bool) -> Option<usize> {
        let mut best: Option<usize> = None;
        let mut consider = |positions: &[usize]| {
            let limit = best.unwrap_or(usize::MAX);
            best = positions.iter().copied().take_while(|at| *at < limit).find(|at| accepts(*at)).or(best);
        };

        let mut is_exclusive = None;
        let mut visit = |paths: &Paths| {
            if *is_exclusive.get_or_insert(paths.is_exclusive) == paths.is_exclusive {
                paths.visit(path, &mut consider);
            }
        };
        if let Some(paths) = self.exact.get(host) {
            visit(paths);
        }

        for start in host.len().saturating_sub(self.longest_wildcard).max(1)..host.len() {
            if host.as_bytes()[start] == b'.'
                && let Some(paths) = self.wildcard.get(&host[start..])
            {
                visit(paths);
            }
        }

        visit(&self.any_host);
        best
    }
}

impl Paths {
    fn visit(&self, path: &[u8], consider: &mut impl FnMut(&[usize])) {
        for end in (1..=path.len().min(self.longest_prefix)).rev() {
            if path.get(end).is_none_or(|next| *next == b'/')
                && let Some(positions) = self.by_prefix.get(&path[..end])
            {
                consider(positions);
            }
        }
        consider(&self.root);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessKey, ProcessName, TenantName};
    use proptest::prelude::*;
    use proptest::sample::select;

    fn rule(host: Option<&str>, path: &str) -> Rule {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let to = ProcessKey { app, process: ProcessName::new("web").unwrap() };
        Rule { host: host.map(Into::into), path: path.into(), to, options: Default::default() }
    }

    #[test]
    fn lookup_checks_only_one_of_ten_thousand_rules() {
        let shapes: [fn(usize) -> Rule; 4] = [
            |n| rule(Some(&format!("x.h{n}")), "/"),
            |n| rule(Some(&format!("*.h{n}")), "/"),
            |n| rule(Some("x.h9000"), &format!("/p{n}")),
            |n| rule(None, &format!("/p{n}")),
        ];
        for shape in shapes {
            let mut checked = Vec::new();
            Index::new(&Vec::from_iter((0..10_000).map(shape))).find("x.h9000", b"/p9000/a", |at| {
                checked.push(at);
                false
            });
            assert_eq!(checked, [9000]);
        }
    }

    #[test]
    fn a_host_of_another_tenant_does_not_fall_through_to_the_default_tenant() {
        let mut rules = [rule(Some("red.a"), "/x"), rule(Some("*.a"), "/y"), rule(None, "/")];
        rules[0].to.app.tenant = TenantName::new("red").unwrap();
        let find = |host, path: &str| Index::new(&rules).find(host, path.as_bytes(), |_| true);
        assert_eq!([find("red.a", "/x"), find("red.a", "/y"), find("red.a", "/")], [Some(0), None, None]);
        assert_eq!([find("b.a", "/y"), find("b.a", "/")], [Some(1), Some(2)]);
    }

    proptest! {
        #[test]
        fn index_agrees_with_a_linear_scan(
            listed in proptest::collection::vec((
                proptest::option::of(select(vec!["a", "b.a", "*.a", "*.b.a"])),
                select(vec!["/", "/x", "/x/", "/x/y", "/z"]),
                any::<bool>(),
            ), 0..12),
            host in select(vec!["", "a", ".a", "ba", "b.a", "c.b.a"]),
            path in select(vec!["/", "/x", "/x/", "/x/y/z", "/xy", "*"]),
        ) {
            let rules: Vec<Rule> = listed.iter().map(|(host, path, _)| rule(*host, path)).collect();
            let expected = (0..rules.len()).find(|at| listed[*at].2 && rules[*at].matches(host, path));
            prop_assert_eq!(Index::new(&rules).find(host, path.as_bytes(), |at| listed[at].2), expected);
        }
    }
}
