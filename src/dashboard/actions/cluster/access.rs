//! Invitations, trusts of CI jobs, tokens and SSH keys. `users.rs` changes the roles of those who have joined.

use crate::actions::{Action, Declared, Form, Outcome, announce, call, optional_number, words};
use crate::identity::Right::{AppDeployer, Owner};
use crate::identity::{self, role_name};
use crate::sign_in::copyable;
use crate::widgets::{self, quote};
use maud::{Html, html};
use nodectl_model::cluster::addresses::first_and_public;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("invite", Owner, invite).without_dry_run(),
    Action::new("trust-add", Owner, add_trust).without_dry_run(),
    Action::reading("token-revoke", Owner, |form| Box::pin(revoke_token(form))).destructive(),
    Action::new("key-add", AppDeployer, add_key).without_dry_run(),
    Action::new("key-remove", Owner, remove_key).destructive(),
];

const ROLES: [TenantRole; 3] = [TenantRole::Viewer, TenantRole::Deployer, TenantRole::Owner];
const SECONDS_PER_DAY: u64 = 86_400;

/// Creates a single-use token, and shows it once.
fn invite(form: &mut Form) -> Declared {
    let tenant = form.context().identity().tenant.clone();
    form.name("Invite", &format!("a user to {tenant}"), "tenant invite");
    form.argument(&tenant);

    let grants = grant_fields(form, "The invited user becomes");
    let days = form.input("days", "Days until the role ends").hint("no limit").value();
    let days = optional_number::<std::num::NonZeroU32>("the days", &days)?;
    form.option("--login-expires", &days.map(|days| format!("{days}d")).unwrap_or_default());

    let mut grants = grants.into_iter();
    let request = v1::CreateTokenRequest {
        kind: v1::TokenKind::Operator.into(),
        login_lifetime_s: days.map(|days| u64::from(days.get()) * SECONDS_PER_DAY),
        uses: Some(1),
        grant: grants.next().map(|grant| v1::Grant { tenant, ..grant }),
        more_grants: grants.collect(),
        ..Default::default()
    };
    Ok(call(rpc::tokens::CREATE, request, |reply| Outcome::report("Invitation", invitation(&reply))))
}

/// The roles of a new invitation or trust, without their tenant. The summary names them after `lead`.
fn grant_fields(form: &mut Form, lead: &str) -> Vec<v1::Grant> {
    let context = form.context();
    let tenant = &context.identity().tenant;
    let choices = [
        ("viewer", "Viewer: reads status, logs and events"),
        ("deployer", "Deployer: also deploys and operates apps"),
        ("owner", "Owner: also manages users"),
        ("none", "None: only the apps below"),
    ];
    let name = form.input("role", &format!("Role in all of {tenant}")).choices(&choices).value();
    let role = ROLES.into_iter().find(|role| role_name(*role) == name);

    let grant = |role: TenantRole, app| v1::Grant { tenant: String::new(), role: role.into(), app };
    let mut grants = Vec::from_iter(role.map(|role| grant(role, None)));
    form.option("--role", role.map_or("", role_name));

    for (app_role, field, label) in [
        (TenantRole::Viewer, "views", "Viewer of these apps"),
        (TenantRole::Deployer, "deploys", "Deployer of these apps"),
    ] {
        if role.is_some_and(|role| role >= app_role) {
            continue;
        }
        let known = context.apps().iter().map(crate::states::app_name);
        for app in words(&form.input(field, label).hint("names, separated by spaces").suggest(known).value())
        {
            form.option("--grant", &format!("{}:{app}", role_name(app_role)));
            if context.app(&app).is_none() {
                form.warn(format!("{tenant} has no app {app} yet. Check the name."));
            }
            grants.push(grant(app_role, Some(app)));
        }
    }

    if grants.is_empty() {
        form.object("choose a role, or name an app".to_owned());
    } else {
        let named: Vec<v1::Grant> =
            grants.iter().map(|it| v1::Grant { tenant: tenant.clone(), ..it.clone() }).collect();
        form.summary(format!("{lead} {}.", identity::describe(&named)));
    }
    grants
}

fn invitation(reply: &v1::CreateTokenReply) -> Html {
    let roles = reply.record.as_ref().map(identity::token_roles).unwrap_or_default();
    let address = first_and_public(&reply.addresses).unwrap_or_else(|| "ADDRESS".to_owned());
    let is_server_link = reply.link.split('/').nth(2).is_some_and(|host| host.parse::<SocketAddr>().is_ok());
    html! {
        p { "Whoever accepts it becomes " b { (roles) } ". It works once, for 24 hours, and is not shown again." }
        @if !reply.link.is_empty() { (copyable(&reply.link)) }
        @if is_server_link {
            p class="dim" { "The browser will warn of the server's certificate, because the dashboard has no host name yet." }
        }
        details open[reply.link.is_empty()] {
            summary { "For a terminal" }
            (widgets::verbatim_command(&format!("nodectl login {} --token {}", quote(&address), reply.token)))
            p class="dim" { "A user who is logged in already runs " code { "nodectl tenant join TOKEN" } "." }
        }
    }
}

fn add_trust(form: &mut Form) -> Declared {
    form.name("Trust", "CI jobs", "user trust add");
    let system = form
        .input("system", "CI system")
        .choices(&[("github", "GitHub Actions"), ("gitlab", "GitLab CI")])
        .value();
    let is_gitlab = system == "gitlab";
    let (id_claim, id_label, branch_claim) = match is_gitlab {
        true => ("project_id", "Project ID", "ref_path"),
        false => ("repository_id", "Repository ID", "ref"),
    };

    let url =
        form.input("url", "The issuer's URL, if you run it yourself").hint(&format!("{system}.com")).value();
    let mut ca_pem = String::new();
    if !url.is_empty() {
        ca_pem = form.input("ca", "Its CA, if that is private").hint("PEM").lines(2).value();
    }
    let issuer = if url.is_empty() { system } else { url };
    form.option("--issuer", &issuer);
    form.option("--ca", if ca_pem.is_empty() { "" } else { "ca.pem" });

    let id = form.input("repository", id_label).hint("a number, such as 123456").required().value();
    let branch = form.input("branch", "Branch").hint("any").value();
    let environment = form.input("environment", "Environment").hint("any").value();
    let is_whole_ref = branch.is_empty() || branch.starts_with("refs/");
    let reference = if is_whole_ref { branch } else { format!("refs/heads/{branch}") };

    let mut claims = BTreeMap::new();
    for (name, value) in [(id_claim, id), (branch_claim, reference), ("environment", environment)] {
        if !value.is_empty() {
            form.option("--claim", &format!("{name}={value}"));
            claims.insert(name.to_owned(), value);
        }
    }

    let grants = grant_fields(form, "These jobs can log in for an hour at a time, as");
    let has_scope = claims.keys().any(|name| name != id_claim);
    if !has_scope && grants.iter().any(|grant| grant.role() > TenantRole::Viewer) {
        form.object("jobs that may deploy need a branch or an environment".to_owned());
    }

    let request = v1::AddTrustRequest { issuer, claims, ca_pem, grants, ..Default::default() };
    Ok(call(rpc::tokens::ADD_TRUST, request, move |reply| {
        Outcome::report("Trusted CI jobs", trust_steps(reply.trust.unwrap_or_default(), is_gitlab))
    }))
}

fn trust_steps(view: v1::TokenView, is_gitlab: bool) -> Html {
    let token = view.token.unwrap_or_default();
    let audience = token.trust.as_ref().map_or("", |trust| trust.audience.as_str());
    let setting = match is_gitlab {
        true => format!("id_tokens: {{ NODECTL_ID_TOKEN: {{ aud: {audience} }} }}"),
        false => "permissions: { contents: read, id-token: write }".to_owned(),
    };
    html! {
        p { "The jobs log in as " b { (identity::token_roles(&token)) } ". Add this line to each job:" }
        (copyable(&setting))
        p { "And make this its first command. It holds no secret." }
        (copyable(&view.login_command))
    }
}

pub(super) fn role_field(form: &mut Form, label: &str, initial: &str) -> Result<TenantRole, Status> {
    let name = form.input("role", label).among(&ROLES.map(role_name)).initial(initial).value();
    let known = ROLES.into_iter().find(|role| role_name(*role) == name);
    known.ok_or_else(|| Status::invalid_argument("the role must be viewer, deployer or owner"))
}

pub(super) fn lose_last_owner(form: &mut Form) -> bool {
    form.consent("--force", "Even if the tenant loses its last owner")
}

async fn revoke_token(form: &mut Form) -> Declared {
    let id = form.subject("Revoke", "id", "user token rm");
    let views = form.context().read(rpc::tokens::LIST, v1::ListTokensRequest::default()).await?.tokens;

    let mut purpose = "token";
    for view in &views {
        let Some(token) = view.token.as_ref().filter(|token| token.id == id) else { continue };
        purpose = identity::token_purpose(token);
        let ending = match view.operators.len() {
            0 => String::new(),
            logins => format!(", and takes its roles from {}", widgets::plural(logins, "login")),
        };
        let roles = identity::token_roles(token);
        form.summary(format!("Revokes the {purpose} that {} created ({roles}){ending}.", token.created_by));
    }
    form.title = format!("Revoke the {purpose}");

    let request = v1::RevokeTokenRequest { id, force: lose_last_owner(form) };
    Ok(announce(rpc::tokens::REVOKE, request, format!("Revoked the {purpose}.")))
}

fn add_key(form: &mut Form) -> Declared {
    form.name("Add", "an SSH key", "git key add");
    form.argument("key.pub");
    let field = form.input("key", "Public key").hint("such as the content of ~/.ssh/id_ed25519.pub");
    let public_keys = field.lines(3).required().verbatim();

    let mut app = form.parameter("app");
    if !form.checkbox("only_app", &format!("Allow only pushes to {app}"), true) {
        app.clear();
    }
    form.option("-a", &app);
    let reach = if app.is_empty() { "every app that you may deploy" } else { app.as_str() };
    form.summary(format!("Whoever has the private key can push to {reach}."));
    let request = v1::AddSshKeysRequest { public_keys, app, ..Default::default() };
    Ok(announce(rpc::ssh_keys::ADD, request, "Added the key.".to_owned()))
}

fn remove_key(form: &mut Form) -> Declared {
    let key = form.subject("Remove key", "key", "git key rm");
    Ok(announce(rpc::ssh_keys::REMOVE, v1::RemoveSshKeysRequest { key }, "Removed the key.".to_owned()))
}
