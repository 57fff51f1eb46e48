//! Servers that leave: whoever stays goes on, and whoever was taken out while it was away stops when it hears so.

use crate::harness::{text, wait_for};
use crate::stage::{SOON, Stage, with_nodes};

/// Until a change goes through there, and as many vote.
fn goes_on(stage: &Stage, at: &str, voters: usize) {
    wait_for("a change", SOON, || {
        let made = stage.at(at, &["config", "set", "--set", "after", &format!("LEFT={voters}")]);
        if made.status.success() { Ok(()) } else { Err(text(&made.stderr)) }
    });
    wait_for("the votes", SOON, || {
        let nodes = stage.nodes_at(at)?;
        let found = nodes.iter().filter(|(_, _, role)| role == "voter").count();
        if found == voters && nodes.len() == voters { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
}

/// The majority of three needs two: who has left must still be there when its vote is taken away.
#[test]
#[ignore = "long: just test-full"]
fn two_of_three_servers_can_leave_concurrently() {
    with_nodes(3, |stage| {
        stage.wait_for_voters(3);
        let leader = stage.leader();
        let others: Vec<String> = stage.names().into_iter().filter(|name| *name != leader).collect();
        std::thread::scope(|scope| {
            for name in &others {
                let stage = &*stage;
                scope.spawn(move || stage.ok_at(name, &["node", "leave"]));
            }
        });
        goes_on(stage, &leader, 1);
    });
}

#[test]
fn leader_can_leave_a_two_server_cluster() {
    with_nodes(2, |stage| {
        stage.wait_for_voters(2);
        let leader = stage.leader();
        let stays = stage.names().into_iter().find(|name| *name != leader).expect("there are two");
        stage.ok_at(&leader, &["node", "leave"]);
        goes_on(stage, &stays, 1);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn server_removed_while_paused_stops_on_resume() {
    with_nodes(4, |stage| {
        stage.wait_for_voters(3);
        let leader = stage.leader();
        let lost = stage.names().into_iter().find(|name| *name != leader).expect("there are four");
        stage.chaos(&format!("pause {lost}"));
        wait_for("its removal", SOON, || {
            let removed = stage.at(&leader, &["node", "rm", &lost]);
            if removed.status.success() { Ok(()) } else { Err(text(&removed.stderr)) }
        });
        stage.chaos(&format!("resume {lost}"));
        wait_for("its end", SOON, || match stage.log_of(&lost).contains("no longer in the cluster") {
            true => Ok(()),
            false => Err(stage.log_of(&lost)),
        });
        goes_on(stage, &leader, 3);
    });
}
