//! Follows docs/tutorial.md: runs its `sh` blocks in order, and looks for the lines of each `text` block
//! in the output of the block before it.

use crate::containers::load;
use crate::harness::{BINARY, Node, on_own_network, text, wait_for};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

#[test]
fn the_tutorial_works_as_written() {
    on_own_network(|| {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/tutorial.md")).unwrap();
        let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));

        // The harness stands in for the page's `nodectl dev`, and a local image for Docker Hub's.
        let node = Node::start();
        let base_image = page.lines().find_map(|line| line.strip_prefix("FROM ")).unwrap();
        load(&node, base_image, json!({}));

        let mut shell = Shell { directory: node.data.parent().unwrap().to_owned(), node: &node };
        let (mut output, mut last_command, mut checks) = (String::new(), "", 0);
        for (language, block) in blocks {
            if language == "sh" {
                output = shell.run(block);
                last_command = block.lines().last().unwrap();
            } else if language == "text" {
                // `scale` returns at once, so a reader repeats the last command too.
                wait_for(last_command, 60, || {
                    if block.lines().all(|line| output.contains(line)) {
                        return Ok(());
                    }
                    let problem = format!("expected:\n{block}\ngot:\n{output}");
                    output = shell.run(last_command);
                    Err(problem)
                });
                checks += 1;
            }
        }

        assert!(checks >= 5, "only {checks} outputs were found");
        assert!(!node.ok(&["app", "ls"]).contains("guestbook"));
    });
}

/// Runs scripts as one terminal would: each starts in the directory where the last one ended.
struct Shell<'a> {
    node: &'a Node,
    directory: PathBuf,
}

impl Shell<'_> {
    fn run(&mut self, script: &str) -> String {
        let directory_file = self.node.data.with_file_name("directory");
        let path =
            format!("{}:{}", Path::new(BINARY).parent().unwrap().display(), std::env::var("PATH").unwrap());
        let output = Command::new("sh")
            .args(["-ec", &format!("exec 2>&1\n{script}\npwd >\"$DIRECTORY_FILE\"")])
            .current_dir(&self.directory)
            .env("DIRECTORY_FILE", &directory_file)
            .env("NODECTL_ADDR", format!("unix://{}/api.sock", self.node.data.display()))
            .env("PATH", path)
            .env("no_proxy", "*")
            .stdin(Stdio::null())
            .output()
            .unwrap();

        let printed = text(&output.stdout);
        assert!(output.status.success(), "{script}\n{printed}");
        self.directory = std::fs::read_to_string(directory_file).unwrap().trim_end().into();
        printed
    }
}
