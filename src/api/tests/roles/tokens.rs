//! A new token has only the rights that its request names, and its logins end with it.

use super::*;
use nodectl_model::time::Timestamp;

impl World {
    /// Logs in with a new token of `maker`. Returns whether the login works when the token has expired.
    async fn outlasts_its_token(&self, maker: &User, mut request: Value) -> bool {
        request["kind"] = json!("TOKEN_KIND_OPERATOR");
        let reply = maker.call("Tokens/Create", request).await.unwrap();
        let token: nodectl_pki::Token = reply["token"].as_str().unwrap().parse().unwrap();

        let operator = clock::random_u128();
        let secret_hash = token.secret_hash();
        self.apply(Action::Login { token: token.id.clone(), secret_hash, operator, name: "ci".into() });

        let state = self.store.state();
        let end = state.tokens[&token.id].expires_at.unwrap();
        let login = &state.operators[&operator];
        assert!(login.rights(Timestamp::from_unix_ms(end.unix_ms - 1)).is_some());
        login.rights(end).is_some()
    }
}

#[tokio::test]
async fn token_is_an_administrators_only_if_its_request_says_so() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let request = |kind: &str, is_administrator: bool| json!({"kind": format!("TOKEN_KIND_{kind}"), "is_administrator": is_administrator});

    for (kind, is_administrator, expected) in [
        ("OPERATOR", false, "--role: viewer, deployer, owner or administrator"),
        ("PUSH", false, "--role: viewer to pull"),
        ("PUSH", true, "never an administrator's"),
        ("SERVER", true, "only an operator token"),
    ] {
        let refusal = administrator.call("Tokens/Create", request(kind, is_administrator)).await.unwrap_err();
        assert!(refusal.message().contains(expected), "{refusal}");
    }
    owner.is_denied("Tokens/Create", request("OPERATOR", true), "only an administrator").await;

    let made = administrator.call("Tokens/Create", request("OPERATOR", true)).await.unwrap();
    assert_eq!(made["record"]["grant"], Value::Null);
}

#[tokio::test]
async fn login_ends_with_the_explicit_expiry_of_its_token() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let member = administrator.within("billing");

    for (maker, request, outlasts) in [
        (&member, json!({}), true),
        (&member, json!({"lifetime_s": 60}), false),
        (&member, json!({"lifetime_s": 60, "uses": 1, "is_personal": true}), false),
        (&member, json!({"lifetime_s": 60, "uses": 1}), true),
        (&member, json!({"lifetime_s": 60, "has_lasting_logins": true}), true),
        (&member, json!({"lifetime_s": 60, "login_lifetime_s": 3600}), true),
        (&administrator, json!({"is_administrator": true}), true),
        (&administrator, json!({"is_administrator": true, "lifetime_s": 60}), false),
    ] {
        assert_eq!(world.outlasts_its_token(maker, request.clone()).await, outlasts, "{request}");
    }
}
