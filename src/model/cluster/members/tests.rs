//! Tests of joins and cluster membership.

use super::*;
use crate::command::{Action, Command};
use std::time::Duration;

struct World {
    state: ClusterState,
    index: u64,
    now: Timestamp,
}

impl World {
    fn new() -> Self {
        let mut world =
            World { state: ClusterState::default(), index: 0, now: Timestamp::from_unix_ms(1_000_000) };
        world.act(Action::InitCluster { cluster_id: 7, timing: Timing::Lan }).unwrap();
        world
    }

    fn act(&mut self, action: Action) -> Result<Reply, Rejection> {
        self.index += 1;
        let command = Command::new(self.now, "test", action);
        self.state.apply(self.index, &command).0.into_result()
    }

    fn token(&mut self, kind: TokenKind, uses: Option<u32>) {
        let token = Token {
            id: "t".into(),
            kind,
            secret_hash: [1; 32],
            created_at: self.now,
            created_by: String::new(),
            expires_at: Some(self.now.saturating_add(Duration::from_secs(60))),
            uses_left: uses,
            login_lifetime: None,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
            used: 0,
            grant: None,
        };
        self.act(Action::CreateToken(token)).unwrap();
    }

    fn join(&mut self, id: u128, name: &str, requested_role: RequestedRole) -> Result<Reply, Rejection> {
        self.act(Action::Join {
            token: "t".into(),
            secret_hash: [1; 32],
            wish: requested_role,
            facts: NodeFacts::plain(NodeId(id), name),
            may_rename: false,
        })
    }
}

#[test]
fn node_with_plain_keys_cannot_become_a_server_beside_one_that_wraps() {
    use crate::cluster::{Maintenance, condition::Kind};

    let mut world = World::new();
    world.token(TokenKind::Server, None);
    world.join(1, "a", RequestedRole::Server).unwrap();
    world.join(2, "b", RequestedRole::Worker).unwrap();
    let report = |world: &mut World, node, is_wrapped| {
        world.act(Action::Maintain(Maintenance::SetKeysWrapped { node: NodeId(node), is_wrapped })).unwrap();
        let conditions = world.state.conditions(world.now);
        let warnings = conditions.iter().filter(|condition| condition.kind == Kind::KeysNotWrapped).count();
        let roles = [RequestedRole::Server, RequestedRole::Any, RequestedRole::Worker];
        (warnings, roles.map(|role| world.state.role_for_plain_keys("t", role).is_ok()))
    };

    assert_eq!(report(&mut world, 1, true), (1, [false, false, true]));
    assert_eq!(report(&mut world, 2, true), (0, [false, false, true]));
    assert_eq!(report(&mut world, 1, false), (0, [true, true, true]));
}

#[test]
fn only_administrators_login_outlasts_its_token() {
    let mut world = World::new();
    world.state.feature_level = crate::cluster::features::LEVEL_9;
    world.token(TokenKind::Operator, None);
    let token = Token { id: "short".into(), ends_logins: true, ..Token::clone(&world.state.tokens["t"]) };
    world.act(Action::CreateToken(token)).unwrap();

    for (operator, expires_at) in [(1, None), (2, Some(Timestamp::from_unix_ms(1_060_000)))] {
        let name = format!("operator-{operator}");
        world.act(Action::Login { token: "short".into(), secret_hash: [1; 32], operator, name }).unwrap();
        assert_eq!(world.state.operators[&operator].expires_at, expires_at);
    }
}

#[test]
fn login_of_a_trust_ends_with_it_even_if_it_is_the_only_administrators() {
    let mut world = World::new();
    world.state.feature_level = crate::cluster::features::LEVEL_9;
    world.token(TokenKind::Operator, None);
    let token = Token {
        id: "trust".into(),
        login_lifetime: Some(Duration::from_secs(3600)),
        trust: Some(Default::default()),
        ..Token::clone(&world.state.tokens["t"])
    };
    world.act(Action::CreateToken(token)).unwrap();

    world
        .act(Action::Login { token: "trust".into(), secret_hash: [1; 32], operator: 1, name: "ci".into() })
        .unwrap();
    assert_eq!(world.state.operators[&1].expires_at, Some(Timestamp::from_unix_ms(1_060_000)));
}

fn raft_id(reply: Reply) -> Option<u64> {
    let Reply::Joined { raft_id, .. } = reply else { panic!("{reply:?}") };
    raft_id.map(|id| id.0)
}

fn why(refused: Result<Reply, Rejection>) -> String {
    refused.unwrap_err().to_string()
}

#[test]
fn recovery_from_one_server_keeps_workers_and_drops_other_servers() {
    let mut world = World::new();
    world.token(TokenKind::Server, None);
    for (id, name, requested_role) in
        [(1, "a", RequestedRole::Server), (2, "b", RequestedRole::Server), (3, "c", RequestedRole::Worker)]
    {
        world.join(id, name, requested_role).unwrap();
    }

    let before = world.state.clone();
    world.act(Action::Reincarnate { survivor: Some(NodeId(1)) }).unwrap();
    let state = &world.state;
    assert_eq!(state.incarnation, before.incarnation + 1);
    assert_eq!(state.nodes.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(3)]);
    assert!(state.removed_nodes.contains(&NodeId(2)), "it must not come back as what it was");
    assert!(
        state.next_instance > before.next_instance + 1_000_000,
        "ids that were given are not given again"
    );
    assert!(!state.tokens.is_empty(), "who may join may still");
    assert!(state.nodes[&NodeId(1)].raft_id > before.nodes[&NodeId(1)].raft_id, "its store is another");

    let refused = world.act(Action::Reincarnate { survivor: Some(NodeId(3)) });
    assert!(matches!(refused, Err(Rejection::NotFound(_))), "a worker holds no state");
    world.act(Action::Reincarnate { survivor: None }).unwrap();
    assert!(world.state.tokens.is_empty(), "what was revoked since is not good again");
    assert!(world.state.nodes.is_empty() && world.state.incarnation == before.incarnation + 2);
}

#[test]
fn single_use_token_admits_exactly_one_node() {
    let mut world = World::new();
    world.token(TokenKind::Server, Some(1));
    let joined: Vec<bool> =
        (1..=100).map(|n| world.join(n, &format!("n{n}"), RequestedRole::Any).is_ok()).collect();
    assert_eq!(joined.iter().filter(|joined| **joined).count(), 1);
    assert_eq!(world.state.nodes.len(), 1);
    assert!(why(world.join(200, "late", RequestedRole::Any)).contains("used up"));
}

#[test]
fn retried_join_is_idempotent() {
    let mut world = World::new();
    world.token(TokenKind::Server, Some(1));
    let first = world.join(1, "one", RequestedRole::Any).unwrap();
    let state = world.state.clone();
    assert_eq!(world.join(1, "one", RequestedRole::Any).unwrap(), first);
    assert_eq!((world.state.nodes.len(), &world.state.tokens), (1, &state.tokens));

    // Knowing the node's id is not enough: a retry needs the token too.
    let token = Action::Join {
        token: "t".into(),
        secret_hash: [2; 32],
        wish: RequestedRole::Any,
        facts: NodeFacts::plain(NodeId(1), "one"),
        may_rename: false,
    };
    assert!(why(world.act(token)).contains("not known"));
}

#[test]
fn invalid_token_is_rejected_with_a_reason_and_changes_nothing() {
    let mut world = World::new();
    world.token(TokenKind::Worker, None);
    assert!(why(world.join(1, "one", RequestedRole::Server)).contains("is for a worker, not for a server"));

    let wrong = Action::Join {
        token: "t".into(),
        secret_hash: [2; 32],
        wish: RequestedRole::Any,
        facts: NodeFacts::plain(NodeId(1), "one"),
        may_rename: false,
    };
    assert!(why(world.act(wrong)).contains("not known here"));

    let login = Action::Login { token: "t".into(), secret_hash: [1; 32], operator: 5, name: "me".into() };
    assert!(why(world.act(login)).contains("is for a worker, not for a operator"));
    world.now = world.now.saturating_add(Duration::from_secs(61));
    assert!(why(world.join(1, "one", RequestedRole::Any)).contains("has expired"));

    world.act(Action::RevokeToken { id: "t".into() }).unwrap();
    assert!(why(world.join(1, "one", RequestedRole::Any)).contains("was revoked"));
    assert!(world.state.nodes.is_empty() && world.state.operators.is_empty());
}

#[test]
fn default_joins_add_five_servers_then_workers_with_unique_raft_ids() {
    let mut world = World::new();
    world.token(TokenKind::Server, None);
    let ids: Vec<Option<u64>> =
        (1..=6).map(|n| raft_id(world.join(n, &format!("n{n}"), RequestedRole::Any).unwrap())).collect();
    assert_eq!(ids, [Some(1), Some(2), Some(3), Some(4), Some(5), None]);
    assert_eq!(raft_id(world.join(7, "n7", RequestedRole::Server).unwrap()), Some(6));

    world.act(Action::SetNodeStatus { node: NodeId(7), status: NodeStatus::Down }).unwrap();
    world.act(Action::RemoveNode { node: NodeId(7), leaving: false }).unwrap();
    assert_eq!(raft_id(world.join(8, "n8", RequestedRole::Server).unwrap()), Some(7), "6 was another's");
    assert_eq!(raft_id(world.act(Action::NewIncarnation { node: NodeId(1) }).unwrap()), Some(8));

    for n in 9..=10 {
        world.join(n, &format!("n{n}"), RequestedRole::Server).unwrap();
    }
    world.join(11, "n11", RequestedRole::Server).unwrap();
    assert!(why(world.join(12, "n12", RequestedRole::Server)).contains("9 servers"));
}

#[test]
fn node_name_can_be_taken_over_only_from_a_down_node() {
    let mut world = World::new();
    world.token(TokenKind::Server, None);
    world.join(1, "one", RequestedRole::Any).unwrap();
    world.join(2, "two", RequestedRole::Any).unwrap();
    assert!(why(world.join(3, "two", RequestedRole::Any)).contains("--name"));

    let renamed = Action::Join {
        token: "t".into(),
        secret_hash: [1; 32],
        wish: RequestedRole::Any,
        facts: NodeFacts::plain(NodeId(3), "two"),
        may_rename: true,
    };
    world.act(renamed).unwrap();
    assert_eq!(world.state.nodes[&NodeId(3)].name.as_str(), "two-2");

    world.act(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
    world.join(4, "two", RequestedRole::Any).unwrap();
    assert!(!world.state.nodes.contains_key(&NodeId(2)), "the dead one made room");
    assert!(why(world.act(Action::RemoveNode { node: NodeId(1), leaving: false })).contains("is up"));
}

#[test]
fn revoking_a_token_revokes_its_logins() {
    let mut world = World::new();
    world.token(TokenKind::Operator, None);
    for operator in [1, 2] {
        let login = Action::Login {
            token: "t".into(),
            secret_hash: [1; 32],
            operator,
            name: format!("operator-{operator}"),
        };
        world.act(login).unwrap();
    }

    assert_eq!(world.state.tokens["t"].used, 2);
    world.act(Action::RevokeToken { id: "t".into() }).unwrap();
    assert!(world.state.operators.is_empty());
    assert!(why(world.act(Action::RevokeToken { id: "t".into() })).contains("there is no token"));
}

#[test]
fn joined_node_has_no_capacity_until_it_registers() {
    let mut world = World::new();
    world.token(TokenKind::Server, None);

    let mut facts = NodeFacts::plain(NodeId(1), "one");
    facts.capacity.cpu_milli = 4000;
    let (token, secret_hash, requested_role, may_rename) = ("t".into(), [1; 32], RequestedRole::Any, false);
    world
        .act(Action::Join { token, secret_hash, wish: requested_role, facts: facts.clone(), may_rename })
        .unwrap();
    let capacity = |world: &World| world.state.nodes[&NodeId(1)].capacity.cpu_milli;
    assert_eq!(capacity(&world), 0);

    world.act(Action::RegisterNode(facts)).unwrap();
    assert_eq!(capacity(&world), 4000);
}

mod key_rotation {
    use super::*;
    use crate::cluster::Maintenance;
    use crate::cluster::keys::key_rotation::{
        Certificate, KeyChange, LeaderFacts, LoginKey, Phase, Step, Successor,
    };

    /// Servers 1 and 2 and worker 3, with a rotation that has published its keys.
    fn rotating() -> World {
        let mut world = World::new();
        world.token(TokenKind::Server, None);
        world.join(1, "a", RequestedRole::Server).unwrap();
        world.join(2, "b", RequestedRole::Server).unwrap();
        world.join(3, "c", RequestedRole::Worker).unwrap();
        change(&mut world, KeyChange::Start).unwrap();
        publish(&mut world);
        world
    }

    fn change(world: &mut World, change: KeyChange) -> Result<Reply, Rejection> {
        world.act(Action::Maintain(Maintenance::ChangeKeys(change)))
    }

    fn publish(world: &mut World) {
        let [authority, endorsement, predecessor] = [1, 2, 3].map(|byte| Certificate(vec![byte]));
        let step = world.state.key_rotation().unwrap().step;
        let successor = Successor { authority, endorsement, predecessor };
        change(world, KeyChange::Publish { step, successor }).unwrap();
    }

    fn confirm(world: &mut World, nodes: &[u128]) -> Phase {
        let step = world.state.key_rotation().unwrap().step;
        let confirmed = nodes.iter().copied().map(NodeId).collect();
        change(world, KeyChange::Report { step, confirmed, waiting: Default::default() }).unwrap();
        world.state.key_rotation().unwrap().phase
    }

    fn step(world: &World, has_new_keys: bool, has_old_ciphertext: bool, confirmed: &[u128]) -> Step {
        let confirmed = confirmed.iter().copied().map(NodeId).collect();
        world.state.key_rotation_step(&LeaderFacts { has_new_keys, has_old_ciphertext, confirmed })
    }

    fn sync(nodes: &[u128]) -> Step {
        Step::Sync(nodes.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn each_phase_waits_for_every_node_and_any_leader_can_continue_it() {
        let mut world = rotating();
        assert_eq!(step(&world, false, false, &[]), Step::Generate, "the keys died with their leader");
        assert_eq!(step(&world, true, false, &[1]), sync(&[2, 3]));
        assert_eq!(confirm(&mut world, &[1, 2]), Phase::Trust);
        assert_eq!(confirm(&mut world, &[1, 2, 3]), Phase::Reissue);

        assert_eq!(step(&world, true, false, &[1]), sync(&[2]), "workers wait for the servers");
        assert_eq!(step(&world, true, false, &[1, 2]), sync(&[3]));
        assert_eq!(step(&world, true, false, &[1, 2, 3]), Step::Advance);
        assert_eq!(change(&mut world, KeyChange::Start), Ok(Reply::Unchanged));

        for phase in [Phase::Reencrypt, Phase::Retire] {
            assert_eq!(confirm(&mut world, &[1, 2, 3]), phase);
            assert_eq!(step(&world, true, true, &[1, 2, 3]), Step::Reencrypt);
        }
        assert_eq!(confirm(&mut world, &[1, 2, 3]), Phase::Done);
        assert_eq!(step(&world, true, false, &[]), Step::Idle);
        assert!(world.state.tokens.is_empty(), "the join token pins the old CA");
    }

    #[test]
    fn report_of_an_earlier_step_is_refused() {
        let mut world = rotating();
        let step = world.state.key_rotation().unwrap().step;
        publish(&mut world);

        let confirmed = [1, 2, 3].map(NodeId).into();
        let stale = change(&mut world, KeyChange::Report { step, confirmed, waiting: Default::default() });
        assert_eq!(why(stale), "the key rotation has moved on");
    }

    #[test]
    fn nodes_join_only_in_the_first_phase_and_are_waited_for() {
        let mut world = rotating();
        world.join(4, "d", RequestedRole::Worker).unwrap();
        assert_eq!(confirm(&mut world, &[1, 2, 3]), Phase::Trust);
        assert_eq!(confirm(&mut world, &[1, 2, 3, 4]), Phase::Reissue);

        assert!(why(world.join(5, "e", RequestedRole::Worker)).contains("keys are being replaced"));
    }

    #[test]
    fn keys_that_a_removed_server_may_hold_are_replaced_again() {
        let remove = Action::RemoveNode { node: NodeId(2), leaving: true };
        let mut early = rotating();
        early.act(remove.clone()).unwrap();
        assert_eq!(step(&early, true, false, &[1, 3]), Step::Generate);

        let mut late = rotating();
        confirm(&mut late, &[1, 2, 3]);
        late.act(remove).unwrap();
        assert_eq!(
            [(); 3].map(|()| confirm(&mut late, &[1, 3])),
            [Phase::Reencrypt, Phase::Retire, Phase::Trust]
        );
        assert_eq!(step(&late, true, false, &[]), Step::Generate);
    }

    #[test]
    fn login_keeps_the_first_key_that_it_registers() {
        let mut world = World::new();
        world.token(TokenKind::Operator, None);
        world
            .act(Action::Login { token: "t".into(), secret_hash: [1; 32], operator: 9, name: "ann".into() })
            .unwrap();
        let key = |byte, at_ms| LoginKey { hash: [byte; 32], expires_at: Timestamp::from_unix_ms(at_ms) };

        for key in [key(1, 10), key(1, 20), key(2, 30)] {
            change(&mut world, KeyChange::RegisterLogin { operator: 9, key }).unwrap();
        }
        assert_eq!(world.state.operators[&9].key, Some(key(1, 20)));
    }
}

/// A cluster at level 5 that nodes 1, 2, … have joined with a server token, each in the zone of one letter.
fn joined_in(zones: &str) -> World {
    let mut world = World::new();
    world.state.feature_level = LEVEL_5;
    world.token(TokenKind::Server, None);
    for (id, zone) in (1..).zip(zones.chars()) {
        join_in(&mut world, id, zone, RequestedRole::Any);
    }
    world
}

fn join_in(world: &mut World, id: u128, zone: char, wish: RequestedRole) {
    let mut facts = NodeFacts::plain(NodeId(id), &format!("m{id}"));
    facts.zone = crate::ids::Zone::new(&zone.to_string()).unwrap();
    facts.version = env!("CARGO_PKG_VERSION").into();
    world
        .act(Action::Join { token: "t".into(), secret_hash: [1; 32], wish, facts, may_rename: false })
        .unwrap();
}

fn promote(world: &mut World, id: u128) -> bool {
    world.act(Action::Maintain(crate::cluster::Maintenance::PromoteStandby { node: NodeId(id) })).unwrap();
    world.state.nodes[&NodeId(id)].raft_id.is_some()
}

#[test]
fn nodes_become_servers_until_five_of_them_survive_a_zone() {
    let cases =
        [("aaaaaaa", "aaaaa"), ("abcabca", "abcab"), ("aaabbcc", "aaabbc"), ("aaaaaabbbcc", "aaaaabbc")];
    for (joins, servers) in cases {
        let zones: String = joined_in(joins).state.servers().map(|node| node.zone.as_str()).collect();
        assert_eq!(zones, servers, "{joins}");
    }
}

#[test]
fn one_standby_replaces_a_server_that_left_or_stays_down() {
    let mut world = joined_in("aaaaaaa");
    assert!(!promote(&mut world, 6));

    world.act(Action::RemoveNode { node: NodeId(1), leaving: true }).unwrap();
    assert!(promote(&mut world, 6));

    world.act(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
    assert!(!promote(&mut world, 7));
    world.now = world.now.saturating_add(Duration::from_secs(600));
    assert!(promote(&mut world, 7));
}

#[test]
fn node_that_joined_as_a_worker_is_never_promoted() {
    let mut world = joined_in("aaa");
    join_in(&mut world, 4, 'b', RequestedRole::Worker);
    world.state.tokens.clear();
    world.token(TokenKind::Worker, None);
    join_in(&mut world, 5, 'c', RequestedRole::Any);

    assert!(!promote(&mut world, 4));
    assert!(!promote(&mut world, 5));
}
