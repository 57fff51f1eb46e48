//! The builds of plans and of other environments leave production's data alone.

use super::{Project, wait_for_page};
use crate::harness::on_own_network;
use crate::postgres_image::{self, TAG};

const GUIDE: &str = include_str!("../../../docs/apply-from-ci.md");

/// The `apply` command of a job in the guide's workflow.
fn command_of(job: &str) -> String {
    let start = format!("nodectl apply --context {job}");
    let flags = GUIDE.lines().find_map(|line| Some(line.split_once(&start)?.1)).unwrap();
    format!("apply{}", flags.split('|').next().unwrap())
}

#[test]
fn ci_guide_migrates_only_in_its_apply_job() {
    let Some(postgres) = postgres_image::archive() else { return };
    on_own_network(move || {
        let project = Project::without_base_image();
        let build = format!("build = {{ stack = '{TAG}', buildpack = ['./pack'] }}");
        let staging = "environment.staging.app = 'shop-staging'";
        project.write("nodectl.toml", format!("app = 'shop'\ndatabases = ['main']\n{build}\n{staging}"));
        project.write("pack/bin/detect", "#!/bin/sh\necho Pack");
        project.write("pack/bin/compile", "#!/bin/sh\npsql $(cat $3/DATABASE_URL) -f $1/migration.sql");
        project.write(
            "nodectl-cluster.toml",
            format!("database.main = {{ engine = 'postgres', image = '{TAG}' }}"),
        );
        project.write("Procfile", "web: exec httpd -f -p $PORT");
        project.write("migration.sql", "create table orders (item text);");
        project.ok(&format!("image load {}", postgres.display()));
        project.ok(&format!("db add postgres main --image {TAG}"));
        let query = "select tablename from pg_tables where schemaname = 'public'";
        let tables = || project.node.ok(&["db", "connect", "main", "--", "-Atc", query]).trim().to_owned();

        assert!(project.ok(&command_of("plan")).contains("shop: a new app"));
        assert_eq!(tables(), "");
        project.ok(&command_of("apply"));
        project.ok(&command_of("check"));
        assert_eq!(tables(), "orders");

        project.write("migration.sql", "drop table orders;");
        for command in [command_of("plan"), "plan".to_owned()] {
            let output = project.ok(&command);
            assert!(
                output.contains("shop was not built, because its build would get DATABASE_URL"),
                "{output}"
            );
        }
        project.expect(&command_of("check"), 3);
        assert!(project.expect("deploy --environment staging", 1).contains("would share the database main"));
        assert_eq!(tables(), "orders");

        project.ok(&command_of("apply"));
        assert_eq!(tables(), "");
    });
}

#[test]
fn build_of_a_plan_reaches_no_app_and_that_of_a_deploy_does() {
    on_own_network(|| {
        let project = Project::new();
        project.write("../api/index.html", "reached");
        project.ok("deploy ../api");
        let fetch = "mkdir -p /www; wget -qO /www/page http://api.internal/ || echo cut-off | tee /www/page | tr a-z A-Z";
        project.write("Dockerfile", format!("FROM base\nRUN {fetch}\nCMD exec httpd -f -p $PORT -h /www"));

        assert!(project.ok("plan").contains("CUT-OFF"));
        project.ok("deploy");
        wait_for_page("/page", "reached");

        project.write(".env", "DATABASE_URL=postgres://db.test/shop");
        assert!(project.ok("plan").contains("its build would get DATABASE_URL in .env"));
    });
}
