//! Several apps on one Postgres server, each with a database and a user of its own.

use crate::harness::{Node, on_own_network, text};
use crate::postgres::upkeep::{create, deploy_shop, from_shop, refusal, superuser, wait_for_output};
use crate::postgres_image;

const BLOG: &str = "app = 'blog'\nimage = 'postgres:test'\ndatabases = ['main/my-blog']\n\
                    deploy.release_command = ['sh', '-c', 'psql $DATABASE_URL -c \"CREATE TABLE IF NOT EXISTS posts AS SELECT 7\"']\n\
                    [process.idle]\ncommand = ['sleep', '1000']\nmemory = '32MB'\nstop.grace = '1s'\n";

fn url(node: &Node, database: &str) -> String {
    node.ok(&["db", "url", database]).trim().to_owned()
}

fn posts_in_blog(node: &Node) -> String {
    node.ok(&["exec", "blog", "--", "sh", "-c", "psql $DATABASE_URL -Atc 'TABLE posts'"]).trim().to_owned()
}

fn assert_refused(node: &Node, url: &str, cause: &str) {
    let message = from_shop(node, url, "SELECT").unwrap_err();
    assert!(message.contains(cause), "{message}");
}

fn assert_apart(node: &Node) {
    let blog = url(node, "main/my-blog");
    for other in ["app", "wiki", "postgres", "template1"] {
        assert_refused(node, &blog.replace("/my-blog?", &format!("/{other}?")), "pg_hba.conf rejects");
    }
    assert_refused(node, &url(node, "main").replace("/app?", "/my-blog?"), "permission denied for database");
    assert_eq!(posts_in_blog(node), "7");
}

#[test]
fn own_databases_stay_apart_through_a_new_password_a_fork_an_import_and_a_restore() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
        crate::templates::turn_on_backups(&node);
        create(&node, &image);
        deploy_shop(&node);
        std::fs::write(path("blog.toml"), BLOG).unwrap();
        node.ok(&["deploy", "-f", &path("blog.toml")]);
        node.ok(&["db", "attach", "main/wiki", "-a", "wiki"]);
        assert_apart(&node);

        superuser(&node, "main", &["CREATE DATABASE taken OWNER app"]);
        assert!(
            refusal(&node, &["db", "attach", "main/taken", "-a", "other"])
                .contains("belongs to another role")
        );
        assert!(!node.ok(&["db", "show", "main"]).contains("taken"));

        node.ok(&["db", "fork", "main", "copy"]);
        let first = url(&node, "main/my-blog");
        assert_refused(&node, &first.replace("@main.", "@copy."), "password authentication failed");
        assert_eq!(from_shop(&node, &url(&node, "copy/my-blog"), "TABLE posts").as_deref(), Ok("7"));
        node.ok(&["db", "rm", "copy", "--yes", "--purge"]);

        wait_for_output(&node, &["db", "show", "main"], "restorable");
        let now = "SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
        let before = superuser(&node, "main", &[now]);
        node.ok(&["db", "password", "main"]);
        assert_refused(&node, &first, "password authentication failed");
        assert_apart(&node);

        let restored = node.run(&["db", "restore", "main", "--at", &before, "--keep-name"]);
        let printed = text(&restored.stdout) + &text(&restored.stderr);
        assert!(restored.status.success() && printed.contains("data of blog in main/my-blog"), "{printed}");
        assert_refused(&node, &first, "password authentication failed");
        assert_apart(&node);
        wait_for_output(&node, &["db", "show", "main-old"], "  ready");
        let in_previous = url(&node, "main/my-blog").replace("@main.", "@main-old.");
        assert_refused(&node, &in_previous, "password authentication failed");
        node.ok(&["db", "rm", "main-old", "--yes", "--purge"]);

        node.ok(&["db", "dump", "main", &path("all.sql")]);
        node.ok(&["db", "import", "main", &path("all.sql"), "--", "--clean"]);
        assert_apart(&node);
        node.ok(&["db", "dump", "main/my-blog", &path("blog.dump")]);
        node.ok(&["db", "import", "main/wiki", &path("blog.dump")]);
        assert_eq!(from_shop(&node, &url(&node, "main/wiki"), "TABLE posts").as_deref(), Ok("7"));

        assert!(refusal(&node, &["db", "rm", "main/wiki", "--yes"]).contains("is attached to wiki"));
        node.ok(&["db", "detach", "main/wiki", "-a", "wiki"]);
        node.ok(&["db", "rm", "main/wiki", "--yes"]);
        assert_eq!(superuser(&node, "main", &["SELECT count(*) FROM pg_roles WHERE rolname = 'wiki'"]), "0");
    });
}
