//! Commands as users type them, and the explanations of failed deploys.

use crate::image;
use crate::operations::lab::{Lab, assert_contains, with_lab};
use std::fs;

const SCRIPTS: [(&str, &str); 4] = [
    ("my tools/say (1)", "echo said"),
    ("bin/wrapper", "echo wrapped; exec \"$@\""),
    ("bin/tool", "echo \"$# [$1]\""),
    (
        "bin/migrate",
        "echo no such table, $KEY; for n in $(busybox seq 40); do echo at frame $n; done; exit 1",
    ),
];

/// Replaces the lab's image by one with [`SCRIPTS`].
fn write_image(lab: &Lab) {
    let scripts = SCRIPTS.map(|(path, script)| (path, format!("#!/bin/sh\n{script}\n")));
    image::busybox_with_scripts(&lab.path(""), "shop:1", &["httpd", "-f", "-p", "8080"], &scripts);
}

#[test]
fn a_single_argument_is_a_command_line_unless_it_is_a_program_or_data() {
    with_lab(|lab| {
        write_image(lab);
        let host = lab.init("");
        host.deploy("shop", "");

        let long = format!("exec shop 'echo a && : {}'", "x".repeat(300));
        for (arguments, expected) in [
            ("exec shop 'echo a && echo $((1+1))'", "a\n2\n"),
            ("exec shop '/my tools/say (1)'", "said\n"),
            (long.as_str(), "a\n"),
            ("run -a shop 'echo a && echo $((1+1))'", "a\n2\n"),
            ("run -a shop 'my tools/say (1)'", "said\n"),
            ("run -a shop --entrypoint wrapper 'echo a && echo b'", "wrapped\na\nb\n"),
            ("run -a shop --entrypoint wrapper '/my tools/say (1)'", "wrapped\nsaid\n"),
            ("run -a shop --entrypoint tool 'select 1; select 2'", "1 [select 1; select 2]\n"),
        ] {
            assert_eq!(host.ok(arguments), expected, "{arguments}");
        }

        fs::write(lab.path("input"), "unread\n").unwrap();
        for verb in ["exec", "run"] {
            let output =
                host.shell(&format!("{{ \"$NODECTL\" {verb} -a shop cat 2>&1; echo end; cat; }} < input"));
            assert_contains(&output, "add -i");
            assert!(output.ends_with("end\nunread\n"), "{output}");
        }

        // The manifest is found from a subdirectory, but not from another repository.
        host.shell("mkdir -p shop/lib/deep shop/other/.git; cp app.toml shop/nodectl.toml");
        let script =
            "cd shop/lib/deep; \"$NODECTL\" restart; \"$NODECTL\" exec -- echo here; \"$NODECTL\" plan";
        assert_contains(&host.shell(script), "here\n");
        host.shell("cd shop/other; ! \"$NODECTL\" releases");
    });
}

#[test]
fn a_new_app_without_a_declared_port_takes_the_one_on_which_it_listens() {
    with_lab(|lab| {
        write_image(lab);
        let host = lab.init("");
        let deploy = |app: &str, rest: &str| {
            fs::write(lab.path("app.toml"), format!("app = '{app}'\nimage = 'shop:1'\n{rest}")).unwrap();
            host.shell("\"$NODECTL\" deploy -f app.toml 2>&1")
        };

        let fixed = "process.web.command = ['httpd', '-f', '-p', '3000']";
        let output = deploy("fixed", fixed);
        assert_contains(&output, "web ignores $PORT and listens on port 3000");
        assert!(!output.contains("set port"), "{output}");
        assert_eq!(host.ok("exec fixed 'echo $PORT'"), "3000\n");
        assert_contains(&deploy("fixed", fixed), "no changes");
        deploy("fixed", &format!("{fixed}\nenv.COLOUR = 'red'"));
        assert_eq!(host.ok("exec fixed 'echo $PORT $COLOUR'"), "3000 red\n");

        deploy(
            "slow",
            "process.web.command = ['sh', '-c', 'httpd -p 9090; sleep 12; exec httpd -f -p $PORT']",
        );
        assert_eq!(host.ok("exec slow 'echo $PORT'"), "8080\n");
    });
}

#[test]
fn a_failed_deploy_shows_the_release_commands_output_and_the_real_port() {
    with_lab(|lab| {
        write_image(lab);
        let host = lab.init("");
        let deploy = |rest: &str| {
            fs::write(lab.path("app.toml"), format!("app = 'shop'\nimage = 'shop:1'\n{rest}")).unwrap();
            host.fails("deploy -f app.toml")
        };

        host.shell("echo hunter2 | \"$NODECTL\" secret set key");
        let output = deploy("env.KEY.secret = 'key'\ndeploy.release_command = 'migrate'");
        assert_contains(&output, "no such table, [secret key]");
        assert_contains(&output, "at frame 40");

        let output = deploy("process.web = { port = 3000, health.grace = '6s' }");
        assert_contains(&output, "nothing listens on port 3000, but the app listens on port 8080");
        assert_contains(
            &output,
            "port 8080; set port = 8080 in [process.web] (without a manifest, deploy with --port 8080)",
        );
    });
}
