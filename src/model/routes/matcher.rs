//! Decides whether one rule matches one request. The proxy and `route explain` both use [`Matcher`].

use super::Rule;
use super::options::ValueMatch;
use super::pages::covers_suffixes;
use super::path::{self, PATH_ESCAPES, QUERY_ESCAPES, Template};
use http::HeaderMap;
use percent_encoding::percent_encode;
use regex::bytes::{Regex, RegexBuilder};
use std::cell::OnceCell;
use std::collections::BTreeMap;

/// Bounds the memory and the time per byte that one pattern can cost every proxy.
const MAX_COMPILED_REGEX_BYTES: usize = 128 * 1024;

/// Bounds the lookups for one request. Only the dots in a route's own path can precede its suffix.
const SUFFIX_DOTS_MAX: usize = 32;

/// The parts of a request that rules look at.
#[derive(Clone, Copy, Debug)]
pub struct RequestFacts<'a> {
    /// As returned by [`super::normal_host`].
    pub host: &'a str,
    pub method: &'a str,
    /// As the client sent it.
    pub raw_path: &'a str,
    /// As returned by [`path::normalize`].
    pub path: &'a [u8],
    pub query: &'a str,
    pub headers: &'a HeaderMap,
}

/// The first condition of a rule that a request does not meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch<'a> {
    #[error("the host differs")]
    Host,
    #[error("the path is not under {0}")]
    Prefix(&'a str),
    #[error("the path does not end in {}", .0.join(" or "))]
    Suffix(&'a [String]),
    #[error("the path does not match {0}")]
    Regex(&'a str),
    #[error("the method is not {}", .0.join(" or "))]
    Method(&'a [String]),
    #[error("header {0} does not match")]
    Header(&'a str),
    #[error("query parameter {0} does not match")]
    Query(&'a str),
}

/// A rule with its compiled patterns.
#[derive(Debug)]
pub struct Matcher {
    pub rule: Rule,
    /// Compiled on first use, because a proxy rebuilds its table whenever a backend changes.
    regexes: OnceCell<BTreeMap<String, Regex>>,
}

impl Matcher {
    pub fn new(rule: Rule) -> Self {
        Self { rule, regexes: OnceCell::new() }
    }

    /// Checks every condition except `percent`, for which the caller draws a number.
    ///
    /// # Errors
    /// The first condition that is not met.
    pub fn check(&self, request: &RequestFacts<'_>) -> Result<(), Mismatch<'_>> {
        if !host_matches(self.rule.host.as_deref(), request.host) {
            return Err(Mismatch::Host);
        }
        self.check_without_host(request)
    }

    /// As [`Self::check`], for any host.
    ///
    /// # Errors
    /// The first condition that is not met.
    pub fn check_without_host(&self, request: &RequestFacts<'_>) -> Result<(), Mismatch<'_>> {
        let options = &*self.rule.options;
        if path::strip_segments(&self.rule.path, request.path).is_none() {
            return Err(Mismatch::Prefix(&self.rule.path));
        }

        let has_suffix = |suffix: &String| request.path.ends_with(suffix.as_bytes());
        if !options.path_suffix.is_empty() && !options.path_suffix.iter().any(has_suffix) {
            return Err(Mismatch::Suffix(&options.path_suffix));
        }

        // HEAD must be answered as GET would be (RFC 9110 §9.3.2).
        let is_method =
            |method: &String| method == request.method || (method == "GET" && request.method == "HEAD");
        if !options.methods.is_empty() && !options.methods.iter().any(is_method) {
            return Err(Mismatch::Method(&options.methods));
        }
        if let Some(pattern) = &options.path_regex
            && !self.regex(pattern).is_some_and(|regex| regex.is_match(request.path))
        {
            return Err(Mismatch::Regex(pattern));
        }

        for (name, wanted) in &options.headers {
            if !self.accepts(wanted, request.headers.get_all(name).iter()) {
                return Err(Mismatch::Header(name));
            }
        }

        for (name, wanted) in &options.query {
            let pairs = form_urlencoded::parse(request.query.as_bytes()).filter(|(key, _)| key == name);
            if !self.accepts(wanted, pairs.map(|(_, value)| value.into_owned())) {
                return Err(Mismatch::Query(name));
            }
        }

        Ok(())
    }

    /// The restricted rule that takes a request which matched this one, because the app may read `/admin.json` as a
    /// format of `/admin`. `first` finds the caller's entry for a request, with its rule. `shares_target` tells whether
    /// that leads to the same process as this one.
    pub fn guard_of_suffix<'a, T>(
        &self,
        request: &RequestFacts<'_>,
        first: impl Fn(&RequestFacts<'_>) -> Option<(T, &'a Rule)>,
        shares_target: impl Fn(&Rule) -> bool,
    ) -> Option<T> {
        let own = &self.rule.options;
        if (own.open && own.has_conditions()) || own.redirect.is_some() {
            return None;
        }

        let guards = |other: &Rule, stem: &[u8]| {
            let options = &other.options;
            options.protects_page
                && other.path.trim_end_matches('/').as_bytes() == stem
                && covers_suffixes(&other.path, options)
                && shares_target(other)
                && options.is_bypassed_by(own)
                && !(options.open && own.restricts_access())
        };
        let dots = request.path.iter().enumerate().filter(|(_, byte)| **byte == b'.').take(SUFFIX_DOTS_MAX);
        // A route for the suffix itself is longer than the stem. Of several guards, the narrowest counts.
        let stems = dots.map(|(at, _)| &request.path[..at]).filter(|stem| stem.len() > self.rule.path.len());
        stems.fold(None, |found, stem| {
            let other = first(&RequestFacts { path: stem, ..*request });
            other.filter(|(_, rule)| guards(rule, stem)).map(|(guard, _)| guard).or(found)
        })
    }

    /// Whether a request that matched this rule could reach pages that another rule protects. The app gets the
    /// original path, and may take `/admin/../x` for a page under `/admin`. `first` finds the rule for a request.
    pub fn is_ambiguous<'a>(
        &self,
        request: &RequestFacts<'_>,
        first: impl Fn(&RequestFacts<'_>) -> Option<&'a Matcher>,
    ) -> bool {
        self.is_ambiguous_among(request, first, |other| other.to == self.rule.to)
    }

    /// As [`Self::is_ambiguous`]. `shares_target` tells whether another rule leads to the same process as this one.
    pub fn is_ambiguous_among<'a>(
        &self,
        request: &RequestFacts<'_>,
        first: impl Fn(&RequestFacts<'_>) -> Option<&'a Matcher>,
        shares_target: impl Fn(&Rule) -> bool,
    ) -> bool {
        let bypassed = |reading: &[u8]| {
            let other = &first(&RequestFacts { path: reading, ..*request })?.rule;
            (shares_target(other) && other.options.is_bypassed_by(&self.rule.options)).then_some(other)
        };
        let is_unusual = request.path != request.raw_path.as_bytes();
        if is_unusual
            && path::alternative_readings(request.raw_path).iter().any(|reading| bypassed(reading).is_some())
        {
            return true;
        }

        // Only narrower rules count: an open `/Public` below a protected `/` must keep working.
        let other = path::lenient_reading(request.path).and_then(|reading| bypassed(&reading));
        other.is_some_and(|other| other.path.len() > self.rule.path.len() || other.options.has_conditions())
    }

    /// Returns the `Location` for a matching request, if the rule redirects.
    pub fn redirect_location(&self, request: &RequestFacts<'_>) -> Option<String> {
        let options = &self.rule.options;
        Some(self.fill(options.redirect.as_deref()?, options.path_regex.as_deref(), request))
    }

    /// Returns the path and query that the app receives, if the rule changes them.
    pub fn rewritten_target(&self, request: &RequestFacts<'_>) -> Option<String> {
        let options = &self.rule.options;
        if options.strip_prefix {
            return Some(self.fill("/", None, request));
        }
        Some(self.fill(options.rewrite.as_deref()?, options.path_regex.as_deref(), request))
    }

    /// With a pattern, the template replaces the whole path. Without one, it replaces the prefix.
    fn fill(&self, template: &str, pattern: Option<&str>, request: &RequestFacts<'_>) -> String {
        let template = Template::parse(template);
        let (new_path, query) = match pattern.and_then(|pattern| self.regex(pattern)?.captures(request.path))
        {
            Some(captures) => {
                let expand = |text, escapes| {
                    path::expand(text, |name| {
                        let group = name.parse().map_or_else(|_| captures.name(name), |at| captures.get(at));
                        percent_encode(group.map_or(&[][..], |group| group.as_bytes()), escapes).to_string()
                    })
                };
                (expand(template.path, PATH_ESCAPES), expand(template.query, QUERY_ESCAPES))
            }
            None => {
                let rest = path::below(&self.rule.path, request.raw_path, request.path);
                let new_path = match rest.is_empty() || request.path == b"/" {
                    true => template.path.to_owned(),
                    false => format!("{}{rest}", template.path.trim_end_matches('/')),
                };
                (new_path, template.query.to_owned())
            }
        };

        // Exactly one leading slash: browsers read `//host` and `/\host` as another site.
        let mut target = format!("{}/{}", template.origin, new_path.trim_start_matches(['/', '\\']));
        let queries = [query.as_str(), request.query].into_iter().filter(|query| !query.is_empty());
        for (separator, query) in ['?', '&'].into_iter().zip(queries) {
            target.push(separator);
            target.push_str(query);
        }

        target + template.fragment
    }

    fn accepts(&self, wanted: &ValueMatch, mut values: impl Iterator<Item = impl AsRef<[u8]>>) -> bool {
        match wanted {
            ValueMatch::Present => values.next().is_some(),
            ValueMatch::Absent => values.next().is_none(),
            ValueMatch::OneOf(texts) => {
                values.any(|value| texts.iter().any(|text| text.as_bytes() == value.as_ref()))
            }
            ValueMatch::Regex(pattern) => {
                self.regex(pattern).is_some_and(|regex| values.any(|value| regex.is_match(value.as_ref())))
            }
        }
    }

    fn regex(&self, pattern: &str) -> Option<&Regex> {
        let compile_all = || {
            let options = &self.rule.options;
            let of_values =
                options.headers.values().chain(options.query.values()).filter_map(|wanted| match wanted {
                    ValueMatch::Regex(pattern) => Some(pattern),
                    _ => None,
                });
            let patterns = of_values.chain(&options.path_regex);
            patterns.filter_map(|pattern| Some((pattern.clone(), compile(pattern).ok()?))).collect()
        };

        self.regexes.get_or_init(compile_all).get(pattern)
    }
}

/// Compiles a route's pattern: over bytes, with ASCII classes.
///
/// # Errors
/// The pattern is invalid or too large.
pub fn compile(pattern: &str) -> Result<Regex, regex::Error> {
    // A decoded `%0A` must not let a path slip past `.*`.
    RegexBuilder::new(pattern)
        .unicode(false)
        .dot_matches_new_line(true)
        .size_limit(MAX_COMPILED_REGEX_BYTES)
        .build()
}

/// Whether `host` fits a rule's host. `*.example.com` matches subdomains of any depth; `None` matches all.
pub fn host_matches(wanted: Option<&str>, host: &str) -> bool {
    wanted.is_none_or(|wanted| match wanted.strip_prefix('*') {
        Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
        None => wanted == host,
    })
}
