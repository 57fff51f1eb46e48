//! Invitations, roles, tokens and SSH keys.

use crate::actions::{Action, Declared, Form, Outcome, announce, call, optional_number, words};
use crate::identity::Right::{AppDeployer, Owner};
use crate::identity::role_name;
use crate::widgets::{self, quote};
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("invite", Owner, invite).without_dry_run(),
    Action::new("user-role", Owner, change_role),
    Action::new("user-remove", Owner, remove_user).destructive(),
    Action::new("token-revoke", Owner, revoke_token).destructive(),
    Action::new("key-add", AppDeployer, add_key).without_dry_run(),
    Action::new("key-remove", Owner, remove_key).destructive(),
];

const ROLES: [TenantRole; 3] = [TenantRole::Viewer, TenantRole::Deployer, TenantRole::Owner];
const SECONDS_PER_DAY: u64 = 86_400;

/// Creates a single-use token, and shows it once.
fn invite(form: &mut Form) -> Declared {
    let context = form.context();
    let tenant = context.identity().tenant.clone();
    form.name("Invite", &format!("a user to {tenant}"), "tenant invite");
    form.argument(&tenant);

    let role = role_field(form, "Role", "deployer")?;
    form.option("--role", role_name(role));
    let app = form.input("app", "Limit to one app").hint("all apps").option("--app");
    let mut more_grants = Vec::new();
    for app in words(&form.input("deploys", "Also a deployer of").hint("apps, separated by spaces").value()) {
        form.option("--grant", &format!("deployer:{app}"));
        more_grants.push(v1::Grant {
            tenant: String::new(),
            role: TenantRole::Deployer.into(),
            app: Some(app),
        });
    }
    let days = form.input("days", "Days until the role ends").hint("no limit").value();
    let days = optional_number::<std::num::NonZeroU32>("the days", &days)?;
    form.option("--login-expires", &days.map(|days| format!("{days}d")).unwrap_or_default());

    let is_unknown = !app.is_empty() && context.app(&app).is_none();
    let warning = is_unknown.then(|| format!("warning: {tenant} has no app {app} yet"));
    let request = v1::CreateTokenRequest {
        kind: v1::TokenKind::Operator.into(),
        login_lifetime_s: days.map(|days| u64::from(days.get()) * SECONDS_PER_DAY),
        uses: Some(1),
        more_grants,
        grant: Some(v1::Grant { tenant, role: role.into(), app: Some(app).filter(|app| !app.is_empty()) }),
        ..Default::default()
    };
    Ok(call(rpc::tokens::CREATE, request, move |reply| {
        let address = reply.addresses.first().map_or("ADDRESS", String::as_str);
        let body = invitation(&reply.link, address, &reply.token);
        Outcome::report("Invitation", body).with_remarks(&context, warning.as_slice(), "")
    }))
}

fn invitation(link: &str, address: &str, token: &str) -> Html {
    html! {
        @if link.is_empty() {
            p { "Send this command to the user. It works once, for 24 hours, and is not shown again." }
            p class="dim" {
                "A user without nodectl enters its token on this server's page " code { "/ui/invite" } ". For links, "
                "an administrator runs " code { "nodectl ingress set --dashboard-host HOST" } "."
            }
        } @else {
            p { "Send this link to the user. It works once, for 24 hours, and is not shown again." }
            (crate::sign_in::copyable(link))
            p { "Or, for a terminal instead of a browser:" }
        }
        (widgets::verbatim_command(&format!("nodectl login {} --token {token}", quote(address))))
        p class="dim" { "A user who is logged in already runs " code { "nodectl tenant join TOKEN" } "." }
    }
}

fn change_role(form: &mut Form) -> Declared {
    let context = form.context();
    let (name, mut user) = user_fields(form, "Change", "user set");
    form.title = format!("Change the role of {name}");
    let role = role_field(form, "Role", context.field("role"))?;
    form.argument(role_name(role));
    let field = form.input("apps", "For this app; another name adds a role").hint("all apps");
    let app = field.initial(context.field("only")).option("--app");
    let is_tenant_role = form.flag("--tenant-role", app.is_empty());
    departure_fields(form, &mut user);

    let message = format!("{name} now has the role {}.", role_name(role));
    let request = v1::SetRoleRequest {
        tenant: user.tenant,
        user: user.user,
        role: role.into(),
        force: user.force,
        keep_tokens: user.keep_tokens,
        app,
        is_tenant_role,
    };
    Ok(call(rpc::tenants::SET_ROLE, request, |reply| with_departure(message, reply.departure)))
}

fn remove_user(form: &mut Form) -> Declared {
    let (name, mut request) = user_fields(form, "Remove", "user rm");
    let app = form.parameter("only");
    let has_others = form.context().is_checked("has_others");
    if form.checkbox("one_role", "Only this role, and keep the user's others", has_others) {
        form.option("--app", &app);
        request.is_tenant_role = form.flag("--tenant-role", app.is_empty());
        request.app = app;
    }
    departure_fields(form, &mut request);
    let is_one_role = request.is_tenant_role || !request.app.is_empty();
    let message = format!("Removed {}{name}.", if is_one_role { "that role of " } else { "" });
    Ok(call(rpc::tenants::REMOVE_USER, request, |reply| with_departure(message, reply.departure)))
}

/// The user's name, and a request for that user.
fn user_fields(form: &mut Form, verb: &str, subcommand: &str) -> (String, v1::RemoveUserRequest) {
    let name = form.parameter("name");
    let tenant = form.parameter("tenant");
    let in_tenant = if tenant.is_empty() { String::new() } else { format!("--tenant {} ", quote(&tenant)) };
    let user = form.subject(verb, "id", &format!("{in_tenant}{subcommand}"));
    form.title = format!("{verb} {name}");
    (name, v1::RemoveUserRequest { tenant, user, ..Default::default() })
}

/// The fields that a removal and a change of role share.
fn departure_fields(form: &mut Form, request: &mut v1::RemoveUserRequest) {
    let field =
        form.input("keep_tokens", "An owner's tokens to take over").hint("none; IDs, separated by spaces");
    request.keep_tokens = field.options("--keep-token");
    request.force = lose_last_owner(form);
}

fn lose_last_owner(form: &mut Form) -> bool {
    form.consent("--force", "Even if the tenant loses its last owner")
}

fn with_departure(message: String, departure: Option<v1::UserDeparture>) -> Outcome {
    let departure = departure.unwrap_or_default();
    let lists = [
        ("Revoked tokens and invitations", departure.revoked_tokens),
        ("Ended logins", departure.ended_logins),
        ("Invited users who stay", departure.invited_users),
        ("Tokens taken over", departure.kept_tokens),
    ];
    let filled = lists.into_iter().filter(|(_, names)| !names.is_empty());
    Outcome::Done(
        filled.fold(message, |text, (heading, names)| format!("{text}\n{heading}: {}", names.join(", "))),
    )
}

pub(super) fn role_field(form: &mut Form, label: &str, initial: &str) -> Result<TenantRole, Status> {
    let name = form.input("role", label).among(&ROLES.map(role_name)).initial(initial).value();
    let known = ROLES.into_iter().find(|role| role_name(*role) == name);
    known.ok_or_else(|| Status::invalid_argument("the role must be viewer, deployer or owner"))
}

fn revoke_token(form: &mut Form) -> Declared {
    let id = form.subject("Revoke token", "id", "user token rm");
    let request = v1::RevokeTokenRequest { id, force: lose_last_owner(form) };
    Ok(announce(rpc::tokens::REVOKE, request, "Revoked the token.".to_owned()))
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
    let request = v1::AddSshKeysRequest { public_keys, app, ..Default::default() };
    Ok(announce(rpc::ssh_keys::ADD, request, "Added the key.".to_owned()))
}

fn remove_key(form: &mut Form) -> Declared {
    let key = form.subject("Remove key", "key", "git key rm");
    Ok(announce(rpc::ssh_keys::REMOVE, v1::RemoveSshKeysRequest { key }, "Removed the key.".to_owned()))
}
