//! A deploy of a large source sends and stores only what changed.

use super::*;
use std::collections::BTreeSet;

const WORKER: &str = "app = 'shop'\nprocess.worker = { command = 'sleep 999', stop.grace = '0s' }";

/// 6 MB of pictures and 2,000 small files.
const LARGE_SOURCE: &str = "mkdir -p img empty
for n in $(seq 20); do head -c 300000 /dev/urandom > img/$n.jpg; mkdir d$n; seq 100 | split -l 1 - d$n/; done";

fn stored_kilobytes(project: &Project) -> u64 {
    let output =
        project.shell(&format!("cd {}; du -sck images tasks/cache | tail -1", project.node.data.display()));
    output.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn a_changed_page_stores_none_of_the_pictures_again() {
    on_own_network(|| {
        let project = Project::without_base_image();
        project.write("index.html", "one");
        project.shell(LARGE_SOURCE);
        project.ok("deploy");
        let before = stored_kilobytes(&project);

        project.shell("printf two > new; touch -r index.html new; mv new index.html");
        project.ok("deploy");
        wait_for_page("/", "two");
        assert!(stored_kilobytes(&project) < before + 2000);

        project.shell("mv d1/ab moved; rm d2/ab");
        project.ok("deploy");
        wait_for_page("/moved", "2");
        assert_eq!(get("shop.localhost", "/d2/ab").unwrap().status, 404);

        // Without its copy of the source, the node makes the same image.
        project.ok("image build prune");
        assert!(project.ok("deploy").contains("no changes"));
    });
}

#[test]
fn a_copy_in_several_layers_equals_its_source() {
    on_own_network(|| {
        let project = Project::new();
        project.write("nodectl.toml", WORKER);
        let summary =
            "find . -mindepth 1 | LC_ALL=C sort | xargs stat -c '%n %a' | md5sum; cat */* | wc -c; cat page";
        project.write("Dockerfile", format!("FROM base\nWORKDIR /app\nCOPY . .\nRUN ({summary}) >/summary"));
        project.write("page", "one");
        project.shell(&format!("{LARGE_SOURCE}; chmod 700 d3; ln -s page link"));
        let expected = || project.shell(summary).split_whitespace().collect::<Vec<_>>().join(" ");

        project.ok("deploy");
        assert_eq!(project.in_app("cat /summary"), expected());
        assert!(project.ok("deploy").contains("no changes"));
        let before = stored_kilobytes(&project);

        project.shell("printf two > page; rm d2/ab; chmod 755 d1/aa");
        assert!(project.ok("deploy").contains("sending the changes"));
        assert_eq!(project.in_app("cat /summary"), expected());
        assert!(stored_kilobytes(&project) < before + 6000);
    });
}

#[test]
fn the_other_files_of_a_changed_layer_are_not_stored_again_even_after_a_restart() {
    if !crate::pull::has_programs(&["umoci"]) {
        return;
    }
    on_own_network(|| {
        let mut project = Project::new();
        project.write("nodectl.toml", WORKER);
        project.write("Dockerfile", "FROM base\nCOPY code /code");
        // Each of the 32 layers has about 500 kB.
        project.shell(
            "mkdir code; head -c 16000000 /dev/urandom | split -b 40000 --additional-suffix .js - code/",
        );
        project.ok("deploy");
        project.node.interrupt();
        project.node.start_again(&[]);
        let before = stored_kilobytes(&project);

        // A checkout gives every file a new time.
        project.shell("touch -d 2001-02-03 code/*; printf new > code/aa.js");
        assert!(project.ok("deploy").contains("sending the changes"));
        assert_eq!(project.in_app("cat /code/aa.js"), "new");
        let after = stored_kilobytes(&project);
        assert!(after < before + 300, "{before} kB, then {after} kB");

        project.ok("image save shop:nodectl-build -o ../saved.tar");
        project.shell(
            "mkdir ../layout; tar -xf ../saved.tar -C ../layout
             umoci unpack --image ../layout:$(umoci list --layout ../layout) ../bundle; diff -r code ../bundle/rootfs/code",
        );

        // Undoing a change gives the release before it.
        project.shell("printf other > code/aa.js");
        project.ok("deploy");
        project.shell("printf new > code/aa.js; touch -d 2002-03-04 code/aa.js");
        assert!(project.ok("deploy").contains("v2 serves"));
    });
}

#[test]
fn a_buildpack_gets_the_changes_and_leaves_the_servers_copy_as_it_was() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.shell("rm Dockerfile; seq 200000 > large; printf one > page; printf mine > history");
        project.ok("deploy --stack stack");

        // The buildpack overwrites `history`.
        project.write("page", "two");
        assert!(project.ok("deploy --stack stack").contains("sending the changes"));
        wait_for_page("/page", "two");
        assert_eq!(project.in_app("tail -n 1 large"), "200000");
        let copies = project.cache_entries().into_iter().map(|entry| entry.join("data/history"));
        assert!(copies.flat_map(fs::read).any(|content| content == b"mine"));
    });
}

#[test]
fn a_large_source_on_a_stack_is_sent_once_and_kept_for_rebuilds() {
    on_own_network(|| {
        let project = Project::new();
        project.write("../provision.sh", "true");
        project.ok("image stack add tools --base base --script ../provision.sh");
        project.write("nodectl.toml", WORKER);
        project.write("Dockerfile", "FROM tools\nCOPY . /app");
        project.shell("seq 200000 > large; printf one > page");
        project.ok("deploy");

        project.write("page", "two");
        assert!(project.ok("deploy").contains("sending the changes"));
        project.write("../provision.sh", "printf new > /tool");
        project.ok("image stack build tools --script ../provision.sh");
        project.ok("image stack rebuild");
        assert_eq!(project.in_app("cat /tool /app/page; tail -n 1 /app/large"), "newtwo200000");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn dev_deletes_old_builds_unasked_but_not_the_image_of_a_backup() {
    on_own_network(|| {
        let mut project = Project::new();
        crate::templates::turn_on_backups(&project.node);
        let images = project.node.data.join("images/manifests");
        let stored = || BTreeSet::from_iter(fs::read_dir(&images).unwrap().map(|it| it.unwrap().path()));
        project.write("compose.yaml", "services: { web: { build: ., stop_grace_period: 0s } }");
        project.write("Dockerfile", "FROM base\nCOPY page /\nCMD sleep 999");

        // The first has a name only until the second takes it.
        let mut built = Vec::new();
        for (number, command) in
            ["image build -t spare"; 2].into_iter().chain(["deploy -f compose.yaml"; 8]).enumerate()
        {
            let before = stored();
            project.write("page", number.to_string());
            project.ok(command);
            built.push(stored().difference(&before).next().unwrap().clone());
            if number == 2 {
                project.ok("project backup shop");
            }
        }

        // A restart ends the ten minutes for which a new image is pinned.
        project.node.interrupt();
        project.node.start_again(&[]);
        wait_for("the unneeded images to go", 90, || {
            let releases = project.node.json(&["releases", "shop-web"])["releases"].clone();
            let has_third = releases.as_array().unwrap().iter().any(|release| release["release"] == 3);
            let is_kept = [0, 3, 4].map(|at| built[at].exists());
            if has_third || is_kept.contains(&true) { Err(format!("{is_kept:?} {releases}")) } else { Ok(()) }
        });
        assert!(built[1].exists() && built[5..].iter().all(|image| image.exists()));

        project.ok("project restore shop --yes");
        assert_eq!(project.node.ok(&["exec", "-a", "shop-web", "--", "cat", "/page"]), "2");
    });
}

#[test]
fn an_app_of_a_monorepo_builds_from_the_root_with_its_commit() {
    on_own_network(|| {
        let project = Project::new();
        let manifest =
            "app = 'shop'\nprocess.worker = { command = 'sleep 999', stop.grace = '0s' }\nbuild.context = ";
        project.write("apps/api/nodectl.toml", format!("{manifest}'../..'"));
        project.write(
            "apps/api/Dockerfile",
            "FROM base\nCOPY lib/text /\nARG SOURCE_VERSION\nRUN echo $SOURCE_VERSION >>/text",
        );
        project.write("lib/text", "shared\n");
        let commit = project.shell(
            "git init -q; git add -A; git -c user.name=Ann -c user.email=ann@example.test commit -qm one; git rev-parse HEAD",
        );

        project.ok("deploy apps/api");
        assert_eq!(project.in_app("cat /text"), format!("shared {}", commit.trim()));

        project.write("apps/api/nodectl.toml", format!("{manifest}'../../..'"));
        assert!(project.expect("deploy apps/api", 1).contains("leads outside the source directory"));
    });
}
