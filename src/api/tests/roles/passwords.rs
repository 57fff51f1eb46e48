//! The passwords that are given as plain variables: their storage, and who can read them.

use super::*;
use crate::LogSource;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::ids::{AppKey, AppName, InstanceId, ProcessName};

const PASSWORD: &str = "correct-horse";

fn setting(key: &Value, variable: &str, value: &str) -> Value {
    json!({"key": key, "set": {variable: value}})
}

impl World {
    fn stores_unencrypted(&self, text: &str) -> bool {
        format!("{:?}", self.store.state()).contains(text)
    }

    fn secret_count(&self) -> usize {
        self.store.state().secrets_of(&tenant("billing")).count()
    }
}

impl User {
    async fn variable(&self, key: &Value, name: &str) -> Value {
        let reply = self.call("Config/Show", json!({"key": key})).await.unwrap();
        reply["values"].as_array().unwrap().iter().find(|it| it["variable"] == name).unwrap().clone()
    }
}

#[tokio::test]
async fn password_of_an_app_or_set_is_encrypted_and_only_a_deployer_reads_it() {
    for key in [json!({"app": "shop"}), json!({"set": "common"})] {
        let world = two_tenants().await;
        let deployer = world.user(grant("billing", Role::Deployer, None)).await;
        let viewer = world.user(grant("billing", Role::Viewer, None)).await;

        deployer.ok("Config/Change", setting(&key, "SMTP_PASSWORD", PASSWORD)).await;
        deployer.ok("Config/Change", setting(&key, "KEYCLOAK_URL", "https://id.test")).await;
        assert!(!world.stores_unencrypted(PASSWORD) && world.stores_unencrypted("https://id.test"));
        assert_eq!(deployer.variable(&key, "SMTP_PASSWORD").await["password"], PASSWORD);
        assert!(!viewer.ok("Config/Show", json!({"key": key})).await.contains(PASSWORD));

        let repeated = deployer.ok("Config/Change", setting(&key, "SMTP_PASSWORD", PASSWORD)).await;
        assert!(!repeated.contains("changed"), "{repeated}");
        let shown = deployer.variable(&key, "SMTP_PASSWORD").await["value"].as_str().unwrap().to_owned();
        assert!(deployer.call("Config/Change", setting(&key, "SMTP_PASSWORD", &shown)).await.is_err());

        deployer.ok("Config/Change", json!({"key": key, "unset": ["SMTP_PASSWORD"]})).await;
        assert_eq!(world.secret_count(), 0);
    }
}

#[tokio::test]
async fn value_of_secret_set_never_becomes_readable() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let key = json!({"app": "shop"});

    deployer.ok("Config/Change", setting(&key, "API_KEY", PASSWORD)).await;
    deployer.ok("Edits/SetSecret", json!({"app": "shop", "variables": {"API_KEY": "second-value"}})).await;
    assert_eq!(deployer.variable(&key, "API_KEY").await["password"], Value::Null);
    deployer.ok("Config/Change", setting(&key, "API_KEY", "third-value")).await;
    assert_eq!(deployer.variable(&key, "API_KEY").await["password"], Value::Null);
    assert_eq!(world.secret_count(), 1);
}

#[tokio::test]
async fn password_of_a_flag_is_encrypted_and_lasts_like_other_flags() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let key = json!({"app": "shop"});
    let mut request = deploying("app = 'shop'");
    request["env"] = json!({"ADMIN_PASSWORD": PASSWORD});

    deployer.ok("Apps/Plan", request.clone()).await;
    assert_eq!(world.secret_count(), 0);
    deployer.ok("Apps/Deploy", request.clone()).await;
    assert!(!world.stores_unencrypted(PASSWORD));
    assert_eq!(deployer.variable(&key, "ADMIN_PASSWORD").await["password"], PASSWORD);
    assert_eq!(deployer.call("Apps/Deploy", request).await.unwrap()["release"], "1");

    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    assert!(!deployer.ok("Config/Show", json!({"key": key})).await.contains("ADMIN_PASSWORD"));
}

#[tokio::test]
async fn repeating_an_unencrypted_password_makes_no_release() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let mut change = setting(&json!({"app": "shop"}), "API_KEY", PASSWORD);
    change["is_import"] = json!(true);
    let mut request = deploying("app = 'shop'");
    request["env"] = json!({"ADMIN_PASSWORD": PASSWORD});

    // Version 0.7 stored both as they were given.
    let shop = AppKey { tenant: tenant("billing"), app: AppName::new("shop").unwrap() };
    let values = [("API_KEY".to_owned(), Some(PASSWORD.to_owned()))].into();
    world.apply(Action::SetConfig { key: ConfigKey::of_app(&shop), values });
    deployer.ok("Apps/Deploy", deploying(&format!("app = 'shop'\nenv.ADMIN_PASSWORD = '{PASSWORD}'"))).await;

    deployer.ok("Config/Change", change.clone()).await;
    assert_eq!(deployer.call("Apps/Deploy", request).await.unwrap()["release"], "1");

    let status = deployer.ok("Apps/Status", json!({"target": "shop"})).await;
    assert!(status.contains("stored as plain variables: API_KEY;"), "{status}");
    assert!(
        deployer.ok("Edits/Export", json!({"app": "shop"})).await.contains("has the value of ADMIN_PASSWORD")
    );
    change["is_import"] = json!(false);
    assert!(deployer.ok("Config/Change", change).await.contains("API_KEY is stored as a secret"));
}

#[tokio::test]
async fn viewer_reads_no_secret_in_the_logs() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    let url = "postgres://app:battery-staple@db/shop";
    deployer.ok("Config/Change", setting(&json!({"set": "common"}), "DB_URL", url)).await;
    let secrets = json!({"app": "shop", "variables": {"LICENCE": PASSWORD, "DEBUG": "true"}});
    deployer.ok("Edits/SetSecret", secrets).await;
    deployer.ok("Apps/Deploy", deploying("app = 'shop'\nconfig = ['common']")).await;

    let source = LogSource { instance: InstanceId(1), process: ProcessName::new("web").unwrap(), slot: 1 };
    world.host.kept.lock().unwrap().push(source);
    world.host.write_log(1, u64::MAX, "true correct-horse battery-staple");
    for (user, expected) in
        [(&viewer, "true [secret] [secret]"), (&deployer, "true correct-horse battery-staple")]
    {
        let entry = user.call("Instances/Logs", json!({"target": "shop"})).await.unwrap();
        let line = data_encoding::BASE64.decode(entry["line"].as_str().unwrap().as_bytes()).unwrap();
        assert_eq!(String::from_utf8(line).unwrap(), expected);
    }
}

#[tokio::test]
async fn password_in_an_edit_is_encrypted_and_the_manifests_own_stays() {
    for key in ["env.SMTP_PASSWORD", "web.env.SMTP_PASSWORD", "sweep.env.SMTP_PASSWORD"] {
        let world = two_tenants().await;
        let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
        let manifest = "app = 'shop'\nenv.API_KEY = 'from-the-file'\nprocess.web.port = 80\n\
                        [[job]]\nname = 'sweep'\ncommand = ['true']";
        ci.ok("Apps/Deploy", deploying(manifest)).await;

        let set = [format!("{key}={PASSWORD}"), "env.KEYCLOAK_URL=https://id.test".to_owned()];
        let edit = json!({"app": "shop", "set": set, "options": {"force": true}});
        let reply = ci.ok("Edits/Set", edit.clone()).await;
        assert!(reply.contains("\"changed\":true") && !reply.contains(PASSWORD), "{reply}");
        assert!(!world.stores_unencrypted(PASSWORD), "{key}");

        let exported = ci.ok("Edits/Export", json!({"app": "shop"})).await;
        assert!(exported.contains("https://id.test") && exported.contains("from-the-file"), "{exported}");
        assert!(!exported.contains(PASSWORD), "{exported}");

        let repeated = ci.ok("Edits/Set", edit).await;
        assert!(!repeated.contains("\"changed\":true"), "{repeated}");
        assert_eq!(world.secret_count(), 1);
        if key.starts_with("env") {
            assert_eq!(ci.variable(&json!({"app": "shop"}), "SMTP_PASSWORD").await["password"], PASSWORD);
        }
    }
}
