//! A deploy of a large source sends and stores only what changed.

use super::*;

/// 6 MB of pictures and 2,000 small files.
const LARGE_SOURCE: &str = "mkdir -p img empty
for n in $(seq 20); do head -c 300000 /dev/urandom > img/$n.jpg; mkdir d$n; seq 100 | split -l 1 - d$n/; done";

fn stored_kilobytes(project: &Project) -> u64 {
    let output = project.shell(&format!("du -sk {}/images", project.node.data.display()));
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
        project.write(
            "nodectl.toml",
            "app = 'shop'\nprocess.worker = { command = 'sleep 999', stop.grace = '0s' }",
        );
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
