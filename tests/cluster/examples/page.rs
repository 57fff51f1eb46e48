//! Follows a page of the manual: runs its `sh` blocks in order, and looks for the lines of each `text` block
//! in the output of the block before it.

use crate::harness::{BINARY, Node, text, wait_for};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Returns the number of outputs that were checked. The first block starts beside the node's data directory,
/// which is also where curl looks for its configuration.
pub fn follow(page: &str, node: &Node) -> usize {
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let mut shell = Shell { directory: node.data.parent().unwrap().to_owned(), node };
    let (mut output, mut last_command, mut checks) = (String::new(), "", 0);
    for (language, block) in blocks {
        if language == "sh" {
            output = shell.run(block);
            last_command = block.lines().last().unwrap();
        } else if language == "text" {
            // `scale` returns at once and a worker takes a moment, so a reader repeats the last command too.
            wait_for(last_command, 180, || {
                if block.lines().all(|line| output.contains(line)) {
                    return Ok(());
                }
                let problem = format!("expected:\n{block}\ngot:\n{output}");
                std::thread::sleep(Duration::from_millis(500));
                output = shell.run(last_command);
                Err(problem)
            });
            checks += 1;
        }
    }
    checks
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
            .env("CURL_HOME", self.node.data.parent().unwrap())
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
