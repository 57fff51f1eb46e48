//! The tokens, invitations and logins of a user who is removed or demoted.

use super::*;

impl World {
    /// Logs in with a token for `billing` that `maker` creates. With `uses`, it is an invitation, except for `phone`.
    async fn admitted_by(&self, maker: &User, name: &str, uses: Option<u32>) -> User {
        let grant = json!({"tenant": "billing", "role": "TENANT_ROLE_OWNER"});
        let request = json!({"kind": "TOKEN_KIND_OPERATOR", "grant": grant, "uses": uses, "is_personal": name == "phone"});
        let reply = maker.call("Tokens/Create", request).await.unwrap();
        let token: nodectl_pki::Token = reply["token"].as_str().unwrap().parse().unwrap();

        let id = clock::random_u128();
        let secret_hash = token.secret_hash();
        self.apply(Action::Login { token: token.id.clone(), secret_hash, operator: id, name: name.into() });
        let credentials = self.credentials(nodectl_pki::Role::User, id, nodectl_pki::SHORT_LIVED);
        let channel = self.channel(Some(&credentials)).await.unwrap();
        User { id, token: token.reveal(), token_id: token.id.clone(), channel, tenant: "" }
    }

    fn has_login(&self, user: &User) -> bool {
        self.store.state().operators.contains_key(&user.id)
    }

    fn has_token(&self, user: &User) -> bool {
        self.store.state().tokens.contains_key(&user.token_id)
    }
}

fn naming(user: &User) -> Value {
    json!({"tenant": "billing", "user": format!("{:032x}", user.id)})
}

#[tokio::test]
async fn removal_and_demotion_end_a_users_tokens_and_their_logins_but_not_teammates() {
    for (method, has_owners) in
        [("Tenants/RemoveUser", true), ("Tenants/SetRole", true), ("Tenants/RemoveUser", false)]
    {
        let world = two_tenants().await;
        let boss = world.user(grant("billing", Role::Owner, None)).await;
        let ann = world.admitted_by(&boss, "ann", Some(1)).await;
        let laptop = world.admitted_by(&ann, "laptop", None).await;
        let phone = world.admitted_by(&laptop, "phone", Some(1)).await;
        let cat = world.admitted_by(&ann, "cat", Some(2)).await;
        let of_cat = world.admitted_by(&cat, "ci", None).await;
        // Version 0.7 recorded only the creator's name.
        world.store.change(|state| {
            for user in [&laptop, &phone, &cat].into_iter().filter(|_| !has_owners) {
                std::sync::Arc::make_mut(state.tokens.get_mut(&user.token_id).unwrap()).owners.clear();
            }
        });

        let mut request = naming(&ann);
        if method == "Tenants/SetRole" {
            request["role"] = json!("TENANT_ROLE_DEPLOYER");
        }
        let departure = &boss.call(method, request).await.unwrap()["departure"];

        assert_eq!([&laptop, &phone].map(|it| world.has_login(it) || world.has_token(it)), [false; 2]);
        assert_eq!([&boss, &cat, &of_cat].map(|it| world.has_login(it)), [true; 3]);
        assert_eq!(world.store.state().tokens[&cat.token_id].uses_left, Some(0));
        assert_eq!(departure["revokedTokens"].as_array().unwrap().len(), 3);
        assert_eq!(departure["endedLogins"].as_array().unwrap().len(), 2);
        assert_eq!(departure["invitedUsers"], json!([format!("cat#{:08x}", cat.id >> 96)]));
    }
}

#[tokio::test]
async fn token_is_revoked_although_the_token_that_made_it_is_gone() {
    let world = two_tenants().await;
    let boss = world.user(grant("billing", Role::Owner, None)).await;
    let ann = world.admitted_by(&boss, "ann", Some(1)).await;
    let first = world.admitted_by(&ann, "first", None).await;
    let second = world.admitted_by(&first, "second", None).await;

    assert!(ann.ok("Tokens/Revoke", json!({"id": first.token_id})).await.contains(&second.token_id));
    assert!(world.has_login(&second));
    boss.ok("Tokens/Revoke", json!({"id": ann.token_id})).await;
    assert!(!world.has_login(&second));
}

#[tokio::test]
async fn token_that_is_taken_over_stays_until_its_new_owner_leaves() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let boss = world.user(grant("billing", Role::Owner, None)).await;
    let ann = world.admitted_by(&boss, "ann", Some(1)).await;
    let ci = world.admitted_by(&ann, "ci", None).await;
    let of_ci = world.admitted_by(&ci, "preview", None).await;

    let mut request = naming(&ann);
    request["keep_tokens"] = json!([boss.token_id]);
    assert_eq!(boss.call("Tenants/RemoveUser", request.clone()).await.unwrap_err().code(), Code::NotFound);
    request["keep_tokens"] = json!([ci.token_id]);
    assert!(ann.call("Tenants/RemoveUser", request.clone()).await.is_err());
    boss.ok("Tenants/RemoveUser", request).await;
    assert_eq!([&ann, &ci, &of_ci].map(|it| world.has_login(it)), [false, true, true]);

    administrator.ok("Tenants/RemoveUser", naming(&boss)).await;
    assert_eq!([&ci, &of_ci].map(|it| world.has_login(it)), [false; 2]);
}

#[tokio::test]
async fn removal_locks_out_neither_the_caller_nor_the_last_owner_unawares() {
    let world = two_tenants().await;
    let desktop = world.user(grant("billing", Role::Owner, None)).await;
    let laptop = world.admitted_by(&desktop, "laptop", None).await;

    let refusal = desktop.call("Tenants/RemoveUser", naming(&desktop)).await.unwrap_err();
    assert!(refusal.message().contains("would lose its last owner"), "{refusal}");
    let refusal = laptop.call("Tenants/RemoveUser", naming(&desktop)).await.unwrap_err();
    assert!(refusal.message().contains(&format!("--keep-token {}", laptop.token_id)), "{refusal}");

    let mut request = naming(&desktop);
    request["keep_tokens"] = json!([laptop.token_id]);
    laptop.ok("Tenants/RemoveUser", request).await;
    assert_eq!([&desktop, &laptop].map(|it| world.has_login(it)), [false, true]);
}
