//! A tenant's owner loses an app, a volume or a node on disks that are three quarters full, and runs the commands that
//! nodectl prints.

use super::advice::{fill_disk, mount_disk, printed_command, run_literally};
use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::operations::standbys::now_ms;

const STANDBY: &str = "standby = { every = '1s', max_pause = '5s' }";

/// The server, and the login of the owner of the tenant `team`.
struct Owner<'a> {
    server: Host<'a>,
}

impl Owner<'_> {
    fn run(&self, script: &str) -> String {
        run_literally(&self.server, &format!("unset NODECTL_ADDR; {script}"))
    }

    fn write(&self, text: &str) {
        self.run(&format!("nodectl exec wiki/web.1 -- sh -c 'echo {text} >/data/rows'"));
    }

    fn wait_for_rows(&self, text: &str) {
        self.server.wait_for("--tenant team exec wiki/web.1 -- cat /data/rows", text);
    }

    fn wait_for_round(&self) {
        let since_ms = now_ms();
        wait_for_text("true", || {
            let listed = self.server.json("--tenant team volume ls");
            (listed["volumes"][0]["standby_at_ms"].as_u64() > Some(since_ms)).to_string()
        });
    }

    /// Waits until `why` offers a copy, and runs the first command for the volume.
    fn follow_why(&self) {
        let advice = wait_for_text("` restores it", || self.run("nodectl why wiki || true"));
        self.run(&printed_command(&advice, "wiki/data.1"));
    }
}

/// Deploys `wiki` with further lines for its process, on a server with a disk of 400 MiB.
fn with_wiki(process: &'static str, test: fn(&Lab, &Owner)) {
    if !crate::skipped::has_programs(&["mkfs.ext4"]) {
        return;
    }
    with_lab(move |lab| {
        let mut server = lab.boot(1);
        mount_disk(&server, 400);
        server.start("init --zone z1 --recovery-key-file key");
        server.ok("tenant add team");
        let invitation = server.ok("tenant invite team --role owner");
        let token = invitation.split_whitespace().find(|word| word.starts_with("nodectl1-")).unwrap();

        let owner = Owner { server };
        let manifest = "app = 'wiki'\nimage = 'shop:1'\n[process.web]\nport = 8080\nmemory = '32MB'";
        std::fs::write(lab.path("wiki.toml"), format!("{manifest}\nvolumes = ['data:/data']\n{process}"))
            .unwrap();
        owner.run(&format!("nodectl login 10.77.0.1 --token {token} --name ann"));
        owner.run("nodectl image load image.tar; nodectl deploy -f wiki.toml");
        owner.write("backed-up");
        owner.server.ok("backups set --store store");
        owner.run("nodectl backups run wiki");
        fill_disk(&owner.server, 75);
        test(lab, &owner);
    });
}

fn join_worker<'a>(lab: &'a Lab, owner: &Owner, number: u8, megabytes: u64) -> Host<'a> {
    let mut worker = lab.boot(number);
    mount_disk(&worker, megabytes);
    worker.join(&owner.server, "--worker");
    fill_disk(&worker, 75);
    worker
}

#[test]
fn removed_app_missing_volume_and_dead_node_return_with_the_newest_data() {
    with_wiki(STANDBY, |lab, owner| {
        owner.write("before-the-removal");
        owner.run("nodectl app rm wiki --volumes --yes");
        owner.follow_why();
        owner.run("nodectl deploy -f wiki.toml");
        owner.wait_for_rows("before-the-removal");

        let worker = join_worker(lab, owner, 2, 400);
        owner.write("before-the-wipe");
        owner.wait_for_round();
        owner.server.shell("mv d1/volumes/team/wiki/data.1 d1/wiped");
        wait_for_text("`nodectl --tenant team why wiki`", || owner.run("nodectl alert ls -o json"));
        owner.follow_why();
        owner.wait_for_rows("before-the-wipe");

        owner.write("before-the-outage");
        owner.wait_for_round();
        drop(worker);
        owner.follow_why();
        owner.wait_for_rows("before-the-outage");
    });
}

#[test]
fn restore_can_be_undone_under_disk_pressure_and_one_without_room_offers_a_way() {
    with_wiki("", |_, owner| {
        // Pressure takes only volumes that are large enough to relieve it.
        owner.server.shell("yes | head -c 10M >d1/volumes/team/wiki/data.1/data/film");
        owner.write("unsaved");
        let restored = owner.run("nodectl backups restore wiki");
        owner.wait_for_rows("backed-up");

        // The pressure takes the oldest first, so this volume shows that it has passed over the replaced one.
        owner.run("nodectl backups restore wiki/data --to decoy/data");
        wait_for_text("rows", || owner.server.shell("ls d1/volumes/team/decoy/data.1/data || true"));
        owner.server.shell("yes | head -c 10M >d1/volumes/team/decoy/data.1/data/film");
        owner.run("nodectl volume rm decoy/data");
        fill_disk(&owner.server, 89);
        owner.server.wait_for("--tenant team events", "decoy/data.1 was deleted from the trash early");
        fill_disk(&owner.server, 50);
        owner.run(&printed_command(&restored, "undelete"));
        owner.wait_for_rows("unsaved");

        owner.server.shell("yes | head -c 60M >d1/volumes/team/wiki/data.1/data/film");
        owner.run("nodectl backups run wiki");
        owner.write("newest");
        fill_disk(&owner.server, 75);
        let refusal = owner.run("! nodectl backups restore wiki");
        assert_contains(&refusal, "nothing was restored: restoring wiki/data.1 needs");
        let restored = owner.run(&printed_command(&refusal, "--purge"));
        owner.wait_for_rows("unsaved");

        fill_disk(&owner.server, 50);
        owner.run(&printed_command(&restored, "backups restore"));
        owner.wait_for_rows("newest");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn standby_leaves_a_small_disk_and_outlives_the_reset_of_its_volume() {
    with_wiki(STANDBY, |lab, owner| {
        owner.server.shell("yes | head -c 15M >d1/volumes/team/wiki/data.1/data/film");
        let _small = join_worker(lab, owner, 2, 100);
        owner.server.shell("yes n | head -c 15M >d1/volumes/team/wiki/data.1/data/film");
        owner.server.wait_for("--tenant team why wiki", "not enough disk space");
        let _large = join_worker(lab, owner, 3, 800);
        owner.write("only-in-the-standby");
        owner.wait_for_round();

        owner.server.shell("mv d1/volumes/team/wiki/data.1 d1/wiped");
        let reset = owner.run("nodectl volume reset wiki/data.1");
        assert_contains(
            &owner.server.fails("node leave --node m3"),
            "may have writes that exist nowhere else",
        );
        owner.run(&printed_command(&reset, "undelete"));
        owner.wait_for_rows("only-in-the-standby");
    });
}
