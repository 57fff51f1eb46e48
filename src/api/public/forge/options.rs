//! Completes a request to connect a repository from the app's earlier connection, so that an option which is left
//! out never widens what is deployed.

use super::options_view;
use crate::Fault;
use crate::public::forge::webhook;
use nodectl_forge::access::Access;
use nodectl_forge::records::{CommitConsent, Connection};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_proto::v1;

/// They are stored with the connection, and become arguments of a process.
const FINDINGS_MAX: usize = 100;
const FINDING_BYTES_MAX: usize = 300;

#[rustfmt::skip]
const OPTIONS: [&str; 14] = [
    "branch", "dir", "watch", "environment", "poll", "no-webhook", "preview-ttl", "preview-idle", "preview-config",
    "preview-secret", "preview-dependency", "preview-database", "wait-for-ci", "wait-for-check",
];

/// Returns the complete request, and notes on the options that it did not state.
pub(super) fn with_kept_options(
    mut request: v1::ConnectRepositoryRequest,
    previous: Option<&Access>,
) -> Result<(v1::ConnectRepositoryRequest, Vec<String>), Fault> {
    if let Some(unknown) = request.unset.iter().find(|name| !OPTIONS.contains(&name.as_str())) {
        return Err(Fault::Invalid(format!("cannot unset {unknown:?}: choose from {}", OPTIONS.join(", "))));
    }
    let Some(previous) = previous else {
        if request.url.is_empty() {
            return Err(Fault::NotFound(format!(
                "app {0} has no repository: connect one with `nodectl git repo add URL -a {0}`",
                request.app
            )));
        }
        return Ok((request, Vec::new()));
    };

    let has_token = !previous.credentials.token.is_empty();
    let notes = complete(&mut request, &previous.connection, has_token);
    Ok((request, notes))
}

/// Whether the request only asks to deploy the branch again.
pub(super) fn changes_nothing(request: &v1::ConnectRepositoryRequest) -> bool {
    let bare = v1::ConnectRepositoryRequest {
        tenant: request.tenant.clone(),
        app: request.app.clone(),
        preview_options: request.preview_options.as_ref().map(|_| v1::PreviewOptions::default()),
        ..Default::default()
    };
    request.without_consent() == bare
}

/// The request's consent for one commit. Unlike an option, it is not kept by a later request.
pub(super) fn consent(
    state: &ClusterState,
    request: &v1::ConnectRepositoryRequest,
) -> Result<CommitConsent, Fault> {
    let accepted = request.accepted();
    let mut commits = request.consent_commits();
    if accepted.is_empty() && commits.is_empty() {
        return Ok(CommitConsent::default());
    }

    let is_commit = |digits: &String| {
        (7..=64).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    if commits.len() != 1 || !commits.iter().all(is_commit) {
        return Err(Fault::Invalid(
            "a consent is for one commit: give its id, with at least 7 digits".into(),
        ));
    }
    let is_id = |id: &String| (1..=FINDING_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control);
    if !(1..=FINDINGS_MAX).contains(&accepted.len()) || !accepted.iter().all(is_id) {
        return Err(Fault::Invalid(format!(
            "accept 1 to {FINDINGS_MAX} findings, each with an id of at most {FINDING_BYTES_MAX} bytes"
        )));
    }

    let commit = commits.pop_first();
    if request.accepted_findings.is_empty() {
        return Ok(CommitConsent { commit, accepted_findings: Vec::new() });
    }
    state.require_level(LEVEL_9, "--accept")?;
    Ok(CommitConsent { commit, accepted_findings: accepted })
}

fn complete(request: &mut v1::ConnectRepositoryRequest, old: &Connection, has_token: bool) -> Vec<String> {
    let (unset, is_change) = (request.unset.clone(), request.url.is_empty());
    let is_wanted = |option: &str| !unset.iter().any(|name| name == option);
    if is_change {
        request.url.clone_from(&old.url);
    }
    request.allow_http |= old.allows_http && request.url == old.url;

    let keeps_ci = is_wanted("wait-for-ci");
    let kept = [
        ("branch", fill(is_wanted("branch"), &mut request.branch, &old.branch)),
        ("dir", fill(is_wanted("dir"), &mut request.directory, &old.directory)),
        ("watch", fill(is_wanted("watch"), &mut request.watch, &old.watch)),
        ("environment", fill(is_wanted("environment"), &mut request.environment, &old.environment)),
        ("poll", fill(is_wanted("poll"), &mut request.poll_interval_ms, &old.poll_interval_ms.unwrap_or(0))),
        ("wait-for-ci", fill(keeps_ci, &mut request.wait_for_ci, &old.waits_for_ci)),
        (
            "wait-for-check",
            fill(keeps_ci && is_wanted("wait-for-check"), &mut request.required_checks, &old.required_checks),
        ),
    ];
    let mut notes = Vec::new();
    if let Some(flags) = flags(&kept).filter(|_| !is_change) {
        notes.push(format!("keeping the earlier {flags}; `nodectl git repo set --unset` removes an option"));
    }

    if request.webhook_origin.is_empty() && !request.no_webhook {
        request.no_webhook = old.refuses_webhook && is_wanted("no-webhook");
        // Without an origin of its own, the webhook follows the dashboard's host.
        let parts = old.webhook_url.rsplit_once(webhook::PREFIX).filter(|_| !old.follows_dashboard);
        parts.unwrap_or_default().0.clone_into(&mut request.webhook_origin);
    }

    // Before version 0.4, a refusal shows only in the absence of previews that were possible.
    let was_refused = old.refuses_previews || (old.api.is_some() && has_token && !old.is_limited_to_app);
    let Some(previews) = old.previews.as_ref().map(options_view) else {
        request.previews = request.previews.or(was_refused.then_some(false));
        return notes;
    };

    let given = request.preview_options.get_or_insert_default();
    fill(is_wanted("preview-ttl"), &mut given.ttl_ms, &previews.ttl_ms);
    fill(is_wanted("preview-idle"), &mut given.idle_after_ms, &previews.idle_after_ms);

    // A grant widens what previews may use, so a request with a URL withdraws those that it leaves out.
    let mut all = given.clone();
    let omitted = [
        ("preview-config", fill(is_wanted("preview-config"), &mut all.config_sets, &previews.config_sets)),
        ("preview-secret", fill(is_wanted("preview-secret"), &mut all.secrets, &previews.secrets)),
        (
            "preview-dependency",
            fill(is_wanted("preview-dependency"), &mut all.dependencies, &previews.dependencies),
        ),
        ("preview-database", fill(is_wanted("preview-database"), &mut all.database, &previews.database)),
    ];
    if is_change {
        *given = all;
    } else if let Some(flags) = flags(&omitted).filter(|_| request.previews != Some(false)) {
        notes.push(format!(
            "warning: previews lose the earlier {flags}; `nodectl git repo set` keeps all other options"
        ));
    }
    notes
}

/// Gives an empty `value` the earlier one. Returns whether that changed it.
fn fill<T: Clone + Default + PartialEq>(is_wanted: bool, value: &mut T, earlier: &T) -> bool {
    let is_filled = is_wanted && *value == T::default() && value != earlier;
    if is_filled {
        value.clone_from(earlier);
    }
    is_filled
}

/// `--branch, --dir`, of the options that are marked.
fn flags(options: &[(&str, bool)]) -> Option<String> {
    let marked = options.iter().filter(|(_, is_marked)| *is_marked);
    let flags: Vec<String> = marked.map(|(name, _)| format!("--{name}")).collect();
    (!flags.is_empty()).then(|| flags.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_forge::records::PreviewOptions;
    use nodectl_model::ids::SecretName;

    const URL: &str = "https://git.test/shop";

    fn completed(old: &Connection, url: &str, unset: &[&str]) -> v1::ConnectRepositoryRequest {
        let unset = unset.iter().map(|name| (*name).to_owned()).collect();
        let mut request = v1::ConnectRepositoryRequest { url: url.into(), unset, ..Default::default() };
        complete(&mut request, old, true);
        request
    }

    #[test]
    fn an_omitted_option_never_widens_what_is_deployed() {
        let old = Connection {
            url: URL.into(),
            branch: "stable".into(),
            directory: "public".into(),
            environment: "eu".into(),
            refuses_previews: true,
            ..Connection::default()
        };
        for url in [URL, "git@git.test:shop.git", ""] {
            let it = completed(&old, url, &[]);
            assert_eq!([it.branch, it.directory, it.environment], ["stable", "public", "eu"], "{url}");
            assert_eq!(it.previews, Some(false));
        }

        let it = completed(&old, "", &["dir"]);
        assert_eq!([it.url, it.branch, it.directory], [URL, "stable", ""]);
    }

    #[test]
    fn a_connection_waits_for_ci_until_that_is_unset() {
        let required_checks = vec!["test".to_owned()];
        let old =
            Connection { url: URL.into(), waits_for_ci: true, required_checks, ..Connection::default() };
        for (url, unset, waits, count) in
            [(URL, &[][..], true, 1), ("", &["wait-for-check"], true, 0), ("", &["wait-for-ci"], false, 0)]
        {
            let it = completed(&old, url, unset);
            assert_eq!((it.wait_for_ci, it.required_checks.len()), (waits, count), "{unset:?}");
        }
    }

    #[test]
    fn only_a_change_keeps_the_grants_of_previews() {
        let previews =
            PreviewOptions { secrets: [SecretName::new("key").unwrap()].into(), ..Default::default() };
        let old = Connection { url: URL.into(), previews: Some(previews), ..Connection::default() };
        let secrets = |url, unset| completed(&old, url, unset).preview_options.unwrap().secrets;

        assert_eq!(secrets("", &[]), ["key"]);
        assert_eq!(secrets("", &["preview-secret"]), [""; 0]);
        assert_eq!(secrets(URL, &[]), [""; 0]);
    }
}
