//! Streams end when their caller loses its rights. The connections stay open here, so that the
//! access layer alone has to end them.

use super::*;
use crate::tests::soon;
use futures_util::{StreamExt, stream};
use nodectl_model::command::Report;
use nodectl_model::instance::{Observed, Phase};
use nodectl_proto::v1;

/// Deploys `shop` with one running instance.
async fn run_shop(world: &World, deployer: &User) {
    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    let state = world.store.state();
    world.apply(Action::Apply { term: 1, changes: nodectl_scheduler::plan(&state, None, state.now).changes });
    let instance = world.store.state().instances().next().unwrap().clone();
    let observed = Observed { attempt: 1, step: 1, phase: Phase::Running, ..Observed::default() };
    let reports = vec![Report { instance: instance.id, observed }];
    world.apply(Action::Observe { node: instance.node, reports });
}

async fn final_status<T>(mut replies: tonic::Streaming<T>) -> Code {
    loop {
        match soon("the end of the stream", replies.message()).await {
            Ok(Some(_)) => {}
            Ok(None) => return Code::Ok,
            Err(status) => return status.code(),
        }
    }
}

#[tokio::test]
async fn a_lower_role_or_a_removal_ends_exec_and_logs() {
    let world = two_tenants().await;
    let user = world.user(grant("billing", Role::Deployer, None)).await;
    run_shop(&world, &user).await;
    let mut instances = v1::instances_client::InstancesClient::new(user.channel.clone());
    let start = v1::ExecStart { target: "shop".into(), command: vec!["sh".into()], ..Default::default() };
    let inputs = stream::iter([v1::ExecInput { input: Some(v1::exec_input::Input::Start(start)) }]);
    let exec = instances.exec(inputs.chain(stream::pending())).await.unwrap().into_inner();
    let change = TenantChange::SetRole { user: user.id, tenant: tenant("billing"), role: Role::Viewer };
    world.apply(Action::ChangeTenant(change));
    assert_eq!(final_status(exec).await, Code::PermissionDenied);
    let mut hung_up = world.host.hung_up.subscribe();
    soon("the command to be hung up", hung_up.wait_for(|count| *count == 1)).await.unwrap();

    let follow = v1::LogsRequest { target: "shop".into(), follow: true, ..Default::default() };
    let logs = instances.logs(follow).await.unwrap().into_inner();
    world.apply(Action::ChangeTenant(TenantChange::RemoveUser { user: user.id, tenant: None }));
    assert_eq!(final_status(logs).await, Code::Unauthenticated);
    assert_eq!(user.call("Apps/List", json!({})).await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn revoking_a_token_or_removing_its_tenant_ends_json_streams() {
    let world = two_tenants().await;
    let anonymous = world.channel(None).await.unwrap();
    let first = world.user(grant("billing", Role::Viewer, None)).await;

    let second = world.user(grant("search", Role::Viewer, None)).await;
    let revoke = Action::RevokeToken { id: first.token_id.clone() };
    let remove = Action::ChangeTenant(TenantChange::Remove { tenant: tenant("search") });
    for (user, action) in [(first, revoke), (second, remove)] {
        let events = post(&anonymous, &user.token, "", "Events/Watch", json!({"follow": true})).await;
        assert_eq!(events.status(), 200);
        world.apply(action);
        assert!(text_of(events).await.contains("revoked"));
    }
}
