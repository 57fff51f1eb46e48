//! Replies to writes that are committed together.

use crate::load;
use crate::stage::with_nodes;
use nodectl_proto::v1;
use nodectl_proto::v1::config_client::ConfigClient;
use nodectl_proto::v1::config_key::Owner;

#[test]
fn concurrent_config_changes_are_answered_with_their_own_versions() {
    with_nodes(3, |stage| {
        let sockets: Vec<_> = stage.names().iter().map(|name| stage.socket(name)).collect();
        let key = Some(v1::ConfigKey { tenant: String::new(), owner: Some(Owner::Set("common".into())) });
        load::runtime().block_on(async {
            let mut clients = Vec::new();
            for socket in &sockets {
                clients.push(ConfigClient::new(load::connect(socket).await.unwrap()));
            }

            let mut writes = tokio::task::JoinSet::new();
            for (number, mut client) in (0..30).zip(clients.iter().cloned().cycle()) {
                let set = [(format!("V{number}"), "1".to_owned())].into();
                let request = v1::ChangeConfigRequest { key: key.clone(), set, ..Default::default() };
                writes.spawn(async move { client.change(request).await.unwrap().into_inner().number });
            }

            let mut versions = writes.join_all().await;
            versions.sort_unstable();
            assert_eq!(versions, Vec::from_iter(1..=30));
        });
    });
}
