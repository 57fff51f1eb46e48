//! The rules of a pipeline with two deploys and an approval between them.

use super::tags::{ApprovalTag, obsolete};
use super::*;

const MANIFEST: &str = "app = 'shop'\n[environment.live]\nenv.LOG = 'warn'\n\
    [[pipeline]]\nname = 'staging'\ncontext = 'a'\n\
    [[pipeline]]\nname = 'review'\napproval = true\n\
    [[pipeline]]\nname = 'production'\ncontext = 'b'\nenvironment = 'live'\n";

fn steps(text: &str) -> Steps<Box<Deploy>> {
    Steps::parse("nodectl.toml", text, Box::new).unwrap().unwrap()
}

#[test]
fn a_run_reaches_only_the_steps_before_a_missing_approval() {
    let steps = steps(MANIFEST);
    assert_eq!(steps.reached_with(&[]).unwrap().len(), 1);
    assert_eq!(steps.reached_with(&["review".into()]).unwrap().len(), 2);
    assert_eq!(steps.guarded_by(1), ["production"]);
    assert_eq!((steps.first_approved(&[]), steps.first_approved(&["review".into()])), (None, Some(1)));

    let error = steps.reached_with(&["staging".into()]).err().unwrap();
    assert_eq!(error.to_string(), "there is no approval step \"staging\"; the pipeline has review");
}

#[test]
fn steps_conflict_if_they_may_share_a_cluster_and_a_tenant() {
    for (production, is_conflict) in [
        (Some(("one", Some("team"))), true),
        (Some(("one", None)), true),
        (Some(("one", Some("other"))), false),
        (Some(("two", Some("team"))), false),
        (None, false),
    ] {
        let result = steps(MANIFEST).check_distinct(|step| {
            let (cluster, tenant) = if step.name == "staging" { ("one", Some("team")) } else { production? };
            Some(Location { cluster: cluster.into(), tenant: tenant.map(String::from) })
        });
        assert_eq!(result.is_err(), is_conflict, "{production:?}");
    }
}

#[test]
fn an_approval_covers_the_image_the_tenant_and_the_later_manifests() {
    let tag = |text: &str, digest, tenant| ApprovalTag::new(&steps(text), 1, digest, tenant).tag;
    let original = tag(MANIFEST, "sha256:1", None);

    assert!(original.starts_with("pipeline.approved.review."), "{original}");
    assert_eq!(tag(&format!("# A comment.\n{MANIFEST}"), "sha256:1", None), original);
    assert_ne!(tag(MANIFEST, "sha256:2", None), original);
    assert_ne!(tag(MANIFEST, "sha256:1", Some("team")), original);
    assert_ne!(tag(&MANIFEST.replace("warn", "info"), "sha256:1", None), original);
}

#[test]
fn the_current_and_the_newest_tags_are_kept() {
    let names = [("p-now", 0), ("p-old", 1), ("p-new", 2), ("other", 0)];
    let names = names.map(|(name, loaded_at_ms)| (name.to_owned(), Some(loaded_at_ms)));
    assert_eq!(obsolete(names.into(), "p-", "p-now", 1), ["p-old"]);
}

#[test]
fn step_is_current_only_when_its_release_is_fully_rolled_out() {
    for (serving, target, deployment, expected) in [
        (Some(2), Some(2), None, Progress::Current),
        (Some(1), Some(2), Some(7), Progress::Deploying(7)),
        (Some(1), Some(1), None, Progress::Pending),
        (Some(1), Some(2), None, Progress::Pending),
        (Some(2), Some(3), Some(8), Progress::Pending),
        (None, None, None, Progress::Pending),
    ] {
        let app = Releases { serving, target, deployment };
        assert_eq!(Progress::of(Some(2), app), expected, "{app:?}");
        assert_eq!(Progress::of(None, app), Progress::Pending, "{app:?}");
    }
}
