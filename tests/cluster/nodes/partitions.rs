//! Nodes that are cut off from each other, in every shape; too many that are gone; disks that
//! are lost; addresses that change.

use super::leaders::{nothing_is_lost, sockets};
use crate::harness::{text, wait_for};
use crate::load::{self, Writers};
use crate::stage::{SOON, Stage, with_nodes};
use nodectl_pki::mesh::dial_pinned;
use nodectl_pki::{Request, Token};
use nodectl_proto::v1;
use std::process::Command;

/// A write through `node` comes to pass.
fn writes_at(stage: &Stage, node: &str) -> String {
    let runtime = load::runtime();
    wait_for("a write", SOON, || {
        runtime.block_on(load::write(&stage.socket(node))).map_err(|error| format!("at {node}: {error}"))
    })
}

fn set_at(stage: &Stage, node: &str, value: u64) {
    let runtime = load::runtime();
    wait_for("the register to be set", SOON, || {
        runtime
            .block_on(load::set(&stage.socket(node), "node-1", value))
            .map_err(|error| format!("at {node}: {error}"))
    });
}

/// The leader is cut off; the others go on, and what it still says is not old.
fn isolated(stage: &Stage, how: &str) {
    let writers = Writers::start(sockets(stage));
    set_at(stage, "node-1", 1);
    for round in 2..4 {
        let (old, others) = (stage.leader(), stage.followers());
        let cut = how.replace("LEADER", &old).replace("OTHERS", &others.join(" "));
        stage.chaos(&cut);
        set_at(stage, &others[0], round);

        let runtime = load::runtime();
        for _ in 0..5 {
            // No answer is fine; an old one is not.
            if let Ok(value) = runtime.block_on(load::get(&stage.socket(&old), "node-1", false)) {
                assert_eq!(value, round, "{old} was cut off ({cut}) and answered with what was overwritten");
            }
        }

        stage.chaos("heal");
        stage.wait_for_voters(3);
    }

    writers.wait_for_more(20);
    nothing_is_lost(stage, &writers.stop());
}

#[test]
fn leader_isolated_by_packet_drop_causes_no_split_brain_or_stale_reads() {
    with_nodes(3, |stage| isolated(stage, "partition LEADER"));
}

#[test]
#[ignore = "long: just test-full"]
fn leader_isolated_by_packet_reject_causes_no_split_brain_or_stale_reads() {
    with_nodes(3, |stage| isolated(stage, "partition LEADER --reject"));
}

#[test]
#[ignore = "long: just test-full"]
fn one_way_leader_partitions_cause_no_split_brain() {
    with_nodes(3, |stage| {
        isolated(stage, "partition LEADER --one-way");
        isolated(stage, "partition OTHERS from LEADER --one-way");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn partial_partition_keeps_the_cluster_available() {
    with_nodes(3, |stage| {
        for reject in ["", " --reject"] {
            let writers = Writers::start(sockets(stage));
            let (leader, followers) = (stage.leader(), stage.followers());
            stage.chaos(&format!("partition {leader} from {}{reject}", followers[0]));
            // Whoever leads, all three have a way to a quorum.
            writes_at(stage, &followers[1]);
            writers.wait_for_more(30);
            stage.chaos("heal");
            stage.wait_for_voters(3);
            nothing_is_lost(stage, &writers.stop());
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn without_quorum_stale_reads_work_and_write_errors_list_missing_servers() {
    with_nodes(3, |stage| {
        let runtime = load::runtime();
        // The leader alone is left, then one that followed.
        for (leads, number) in [(true, 7), (false, 8)] {
            set_at(stage, "node-1", number);
            let last = if leads { stage.leader() } else { stage.followers()[0].clone() };
            let gone: Vec<String> = stage.names().into_iter().filter(|name| *name != last).collect();

            // Wait until the node has caught up, since staleness is not the subject here.
            wait_for("the newest at the last", SOON, || {
                let known = runtime.block_on(load::get(&stage.socket(&last), "node-1", true));
                if known.as_ref().is_ok_and(|known| *known == number) {
                    Ok(())
                } else {
                    Err(format!("{known:?}"))
                }
            });
            stage.chaos(&format!("kill {}", gone.join(" ")));

            let names_them =
                |expected_message: &str| gone.iter().all(|name| expected_message.contains(name.as_str()));
            let refusal = wait_for("a refusal that names the missing", SOON, || {
                let output = stage.at(&last, &["node", "label", "node-1", "register=9"]);
                let expected_message = text(&output.stderr);
                if !output.status.success() && names_them(&expected_message) {
                    Ok(expected_message)
                } else {
                    Err(expected_message)
                }
            });

            let missing = refusal
                .split(" cannot be reached")
                .next()
                .unwrap_or_default()
                .rsplit(", and ")
                .next()
                .unwrap_or_default();
            assert!(names_them(missing) && !missing.contains(&last), "{refusal}");
            assert!(
                runtime.block_on(load::get(&stage.socket(&last), "node-1", false)).is_err(),
                "nobody confirms it"
            );

            let status = stage.ok_at(&last, &["cluster", "show"]);
            assert!(status.contains("last state known") && !status.contains("survives"), "{status}");
            assert_eq!(runtime.block_on(load::get(&stage.socket(&last), "node-1", true)).ok(), Some(number));

            stage.chaos(&format!("restart {}", gone[0]));
            set_at(stage, &last, number + 10);
            stage.chaos(&format!("restart {}", gone[1]));
            stage.wait_for_voters(3);
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn node_rejoins_with_its_disk_or_an_empty_one() {
    with_nodes(3, |stage| {
        let writers = Writers::start(sockets(stage));
        let raft_id = |node: &str| {
            let settings = std::fs::read_to_string(stage.data.join("nodes").join(node).join("node.toml"));
            let settings = settings.expect("its settings");
            settings
                .lines()
                .find_map(|line| line.strip_prefix("raft_id = ")?.parse::<u64>().ok())
                .expect("a server")
        };

        let node = stage.followers()[0].clone();
        let first = raft_id(&node);
        stage.chaos(&format!("kill {node}"));
        writers.wait_for_more(20);
        stage.chaos(&format!("restart {node}"));
        stage.wait_for_voters(3);
        assert_eq!(raft_id(&node), first, "it is who it was");

        // Its store alone is lost: another incarnation, which never votes as the old one.
        stage.chaos(&format!("kill {node}"));
        std::fs::remove_dir_all(stage.data.join("nodes").join(&node).join("raft"))
            .expect("the store is there");
        stage.chaos(&format!("restart {node}"));
        stage.wait_for_voters(3);
        let second = raft_id(&node);
        assert!(second > first, "{second} after {first}");

        // All is lost: it joins anew, under its name.
        stage.chaos(&format!("restart {node} --empty"));
        stage.wait_for_voters(3);
        assert!(raft_id(&node) > second);

        writers.wait_for_more(20);
        nothing_is_lost(stage, &writers.stop());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn membership_changes_lose_no_concurrent_writes() {
    with_nodes(3, |stage| {
        stage.stop();
        let sockets = (1..=5).map(|n| stage.socket(&format!("node-{n}"))).collect();
        let writers = Writers::start(sockets);
        stage.start_again(5, &[]);
        stage.wait_for_voters(5);
        writers.wait_for_more(20);
        let (leader, followers) = (stage.leader(), stage.followers());
        let stays = followers[1].clone();

        for leaving in [&leader, &followers[0]] {
            stage.ok_at(leaving, &["node", "leave"]);
            writers.wait_for_more(10);
        }

        wait_for("three voters", SOON, || {
            let nodes = stage.nodes_at(&stays)?;
            let well = nodes.iter().filter(|(_, status, role)| status == "up" && role == "voter").count();
            if well == 3 && nodes.len() == 3 { Ok(()) } else { Err(format!("{nodes:?}")) }
        });

        let acknowledged = writers.stop();
        let runtime = load::runtime();
        let found = runtime.block_on(load::written(&stage.socket(&stays))).expect("it answers");
        let lost: Vec<_> = acknowledged.iter().filter(|id| !found.contains(*id)).collect();
        assert!(lost.is_empty(), "{} of {} lost", lost.len(), acknowledged.len());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn cluster_reforms_after_all_addresses_change() {
    with_nodes(3, |stage| {
        let writers = Writers::start(sockets(stage));
        writers.wait_for_more(20);
        let acknowledged = writers.stop();
        stage.stop();

        let dir = |n: usize| stage.data.join("nodes").join(format!("node-{n}"));
        for n in 1..=3 {
            let address = |n: usize| format!("10.214.0.{}", 10 + n);
            let arguments = ["node", "address", "--advertise", &address(n), "--server", &address(n % 3 + 1)];
            let command = Command::new(env!("CARGO_BIN_EXE_nodectl"))
                .args(arguments)
                .arg("--data-dir")
                .arg(dir(n))
                .output()
                .expect("it runs");
            assert!(command.status.success(), "{command:?}");
        }

        stage.start_again(3, &["--subnet", "10.214.0.0"]);
        stage.wait_for_voters(3);
        nothing_is_lost(stage, &acknowledged);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_node_joins_while_another_is_cut_off() {
    with_nodes(4, |stage| {
        let (cut, joins) = ("node-2", "node-4");
        stage.chaos(&format!("partition {cut}"));
        stage.chaos(&format!("restart {joins} --empty"));
        writes_at(stage, joins);
        stage.chaos("heal");

        // The one that was away hears of the new one, even should that one lead.
        for name in stage.names() {
            wait_for("four nodes that are up", SOON, || {
                let nodes = stage.nodes_at(&name)?;
                let up = nodes.iter().filter(|(_, status, _)| status == "up").count();
                if up == 4 { Ok(()) } else { Err(format!("at {name}: {nodes:?}")) }
            });
        }
    });
}

/// One that would join by `token` through `server`; whether it was let in. What is no answer to that
/// is asked again.
async fn race(server: &str, token: &Token, n: usize) -> Result<bool, String> {
    for _ in 0..20 {
        let request = Request::generate().expect("a key");
        let facts = v1::NodeFacts {
            name: format!("racer-{n}"),
            zone: "zone-a".into(),
            platform: "linux/amd64".into(),
            capacity: Some(v1::Resources::default()),
            addresses: vec![format!("10.213.1.{n}:7400")],
            ..v1::NodeFacts::default()
        };
        let message = v1::JoinRequest {
            token_id: token.id.clone(),
            secret: bytes::Bytes::copy_from_slice(token.secret()),
            certificate_request: bytes::Bytes::copy_from_slice(request.der()),
            facts: Some(facts),
            ..v1::JoinRequest::default()
        };
        let Ok((channel, _)) = dial_pinned(server, token.pin).await else { continue };

        match v1::access_client::AccessClient::new(channel).join(message).await {
            Ok(_) => return Ok(true),
            Err(status) if status.message().contains("has been used up") => return Ok(false),
            Err(status) if status.code() == tonic::Code::Unavailable => {}
            Err(status) => return Err(status.to_string()),
        }
    }

    Err("no answer".into())
}

#[test]
fn concurrent_joins_with_a_single_use_token_admit_one_node() {
    with_nodes(3, |stage| {
        let made =
            stage.ok_at("node-2", &["user", "token", "add", "--kind", "worker", "--uses", "1", "-o", "json"]);
        let made: serde_json::Value = serde_json::from_str(&made).expect("JSON");
        let token: Token = made["token"].as_str().expect("a token").parse().expect("a token");
        let token = std::sync::Arc::new(token);

        let process = stage.machines()[0]["process"].as_u64().expect("a process");
        let racing = std::thread::spawn(move || {
            let network = std::fs::File::open(format!("/proc/{process}/ns/net")).expect("its network");
            nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).expect("root may");

            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                let mut racers = tokio::task::JoinSet::new();
                for n in 0..100 {
                    let token = token.clone();
                    let server = format!("10.213.0.1{}:7400", n % 3 + 1);
                    racers.spawn(async move { race(&server, &token, n).await });
                }
                racers.join_all().await
            })
        });

        let answers = racing.join().expect("a race");
        assert_eq!(answers.iter().find(|response| response.is_err()), None);

        let won = answers.iter().filter(|response| **response == Ok(true)).count();
        let racers = stage.nodes_at("node-1").expect("an answer");
        let taken_in = racers.iter().filter(|(name, ..)| name.starts_with("racer")).count();
        // The answer of the one that won may have been lost with its connection.
        assert!(won <= 1 && taken_in == 1, "{won} were told so, {racers:?}");
    });
}

#[test]
fn removed_node_is_rejected_on_existing_connections() {
    with_nodes(3, |stage| {
        let node = stage.followers()[0].clone();
        let other = stage.followers()[1].clone();

        // It stands still with its connections open, and is seen to be down.
        stage.chaos(&format!("pause {node}"));
        wait_for("its removal", SOON, || {
            let output = stage.at(&other, &["node", "rm", &node]);
            if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
        });
        stage.chaos(&format!("resume {node}"));

        let runtime = load::runtime();
        wait_for("the removed one to be refused", SOON, || {
            match runtime.block_on(load::write(&stage.socket(&node))) {
                Err(_) => Ok(()),
                Ok(id) => Err(format!("it wrote {id}")),
            }
        });

        writes_at(stage, &other);
        let nodes = stage.nodes_at(&other).expect("an answer");
        assert_eq!(nodes.len(), 2, "{nodes:?}");
    });
}
