//! The registered domain of a host.

/// Labels under which country domains commonly register names, as in `example.co.uk`.
const SECOND_LEVELS: [&str; 12] =
    ["ac", "co", "com", "edu", "go", "gob", "gov", "ltd", "ne", "net", "or", "org"];

/// The name that was bought from a registrar. An estimate, which does without the Public Suffix List.
pub fn registered_domain(host: &str) -> &str {
    let mut labels = host.rsplit('.');
    let is_country = labels.next().is_some_and(|top| top.len() == 2);
    let has_second_level = is_country && labels.next().is_some_and(|label| SECOND_LEVELS.contains(&label));
    let dot = host.rmatch_indices('.').nth(if has_second_level { 2 } else { 1 });
    dot.map_or(host, |(at, _)| &host[at + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_grouped_by_registered_domain() {
        for (host, domain) in [
            ("a.b.example.com", "example.com"),
            ("example.com", "example.com"),
            ("shop.example.co.uk", "example.co.uk"),
            ("shop.example.de", "example.de"),
            ("intranet", "intranet"),
        ] {
            assert_eq!(registered_domain(host), domain);
        }
    }
}
