//! The dialogs and actions for tenants and their users.

use super::dialogs::{Content, checkbox};
use super::{Outcome, is_checked, quota, unknown_action};
use crate::identity::role_name;
use crate::pages::Context;
use crate::widgets::{self, quote};
use maud::{Markup, html};
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};
use tonic::Status;

pub(super) const ACTIONS: [&str; 7] =
    ["self-service", "tenant-create", "tenant-quota", "tenant-remove", "invite", "user-role", "user-remove"];

const ROLES: [TenantRole; 3] = [TenantRole::Viewer, TenantRole::Deployer, TenantRole::Owner];
const SECONDS_PER_DAY: u64 = 86_400;

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Content, Status> {
    let (name, id) = (context.field("name"), quote(context.field("id")));
    Ok(match action {
        "self-service" => quota::self_service_dialog(context).await?,
        "tenant-create" => {
            let limits = if context.identity().is_administrator {
                quota::fields(v1::Quota::default())
            } else {
                let limits = Quota::from(quota::policy(context).await?.quota.unwrap_or_default());
                html! { p { "You become its owner. Its quota: " (limits.to_string()) "." } }
            };
            let body = html! {
                label { "Name" input name="name" required spellcheck="false" autocomplete="off" autocapitalize="off"; }
                (limits)
            };
            ("Create a tenant".to_owned(), "tenant add NAME".to_owned(), body)
        }
        "tenant-quota" => {
            let request = v1::ListTenantsRequest { name: name.to_owned() };
            let reply = context.read(rpc::tenants::LIST, request).await?;
            let quota = reply.tenants.first().and_then(|tenant| tenant.quota).unwrap_or_default();
            let command = format!("tenant quota {} --cpu CORES --memory SIZE --instances N", quote(name));
            (format!("Set the quota of {name}"), command, quota::fields(quota))
        }
        "tenant-remove" => {
            let body = html! {
                p { "Its images, config, secrets, tokens, users and the volumes in its trash are deleted. It must have no apps or volumes." }
                label {
                    "Type the tenant's name to confirm" input name="confirm" required autocomplete="off"
                        autocapitalize="off";
                }
            };
            (format!("Remove tenant {name}"), format!("tenant rm {}", quote(name)), body)
        }
        "invite" => {
            let tenant = &context.identity().tenant;
            let body = html! {
                (role_field("Role", "deployer"))
                label { "Limit to one app" input name="app" placeholder="all apps" autocapitalize="off" data-flag="--app"; }
                label { "Also a deployer of" input name="deploys" placeholder="apps, separated by spaces" autocapitalize="off"; }
                label { "Days until the role ends" input name="days" type="number" min="1" placeholder="no limit" data-flag="--login-expires" data-unit="d"; }
            };
            let command = format!("tenant invite {} --role ROLE", quote(tenant));
            (format!("Invite a user to {tenant}"), command, body)
        }
        "user-role" => {
            let (tenant, role) = (quote(context.field("tenant")), context.field("role"));
            let command = format!("--tenant {tenant} user set {id} ROLE");
            (
                format!("Change the role of {name}"),
                command,
                html! { (role_field("Role", role)) (app_field(context.field("only"))) (keep_tokens_field()) (last_owner_field()) },
            )
        }
        "user-remove" => {
            let command = match context.field("tenant") {
                "" => format!("user rm {id}"),
                tenant => format!("--tenant {} user rm {id}", quote(tenant)),
            };
            let one_role = checkbox("one_role", "Only this role, and keep the user's others", false);
            (
                format!("Remove {name}"),
                command,
                html! { (one_role) (keep_tokens_field()) (last_owner_field()) },
            )
        }
        _ => return Err(unknown_action()),
    })
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let (client, field) = (&context.client, |name: &str| context.field(name).trim().to_owned());
    let (name, force) = (field("name"), is_checked(context, "force"));
    let message = match action {
        "self-service" => quota::set_self_service(context).await?,
        "tenant-create" if !context.identity().is_administrator => {
            let request = v1::CreateOwnTenantRequest { name: name.clone() };
            client.write(rpc::self_service::CREATE_TENANT, request).await?;
            return Ok(Outcome::Moved(format!("Created tenant {name}."), crate::scope::url(&name, "apps")));
        }
        "tenant-create" => {
            let request = v1::CreateTenantRequest { name: name.clone(), quota: Some(quota::read(context)?) };
            client.write(rpc::tenants::CREATE, request).await?;
            format!("Created tenant {name}.")
        }
        "tenant-quota" => {
            let request = v1::SetQuotaRequest {
                name: name.clone(),
                quota: Some(quota::read(context)?),
                replaces_all: true,
            };
            client.write(rpc::tenants::SET_QUOTA, request).await?;
            format!("Set the quota of {name}.")
        }
        "tenant-remove" => return remove_tenant(context, &name).await,
        "invite" => return invite(context).await,
        "user-role" => {
            let role = role(context)?;
            let request = v1::SetRoleRequest {
                tenant: field("tenant"),
                user: field("id"),
                role: role.into(),
                force,
                keep_tokens: keep_tokens(context),
                app: field("apps"),
                is_tenant_role: field("apps").is_empty(),
            };
            let reply = client.write(rpc::tenants::SET_ROLE, request).await?;
            let message = format!("{name} now has the role {}.", role_name(role));
            with_departure(message, reply.departure)
        }
        "user-remove" => {
            let is_one_role = is_checked(context, "one_role");
            let request = v1::RemoveUserRequest {
                tenant: field("tenant"),
                user: field("id"),
                force,
                keep_tokens: keep_tokens(context),
                app: if is_one_role { field("only") } else { String::new() },
                is_tenant_role: is_one_role && field("only").is_empty(),
            };
            let reply = client.write(rpc::tenants::REMOVE_USER, request).await?;
            with_departure(format!("Removed {name}."), reply.departure)
        }
        _ => return Err(unknown_action()),
    };

    Ok(Outcome::Done(message))
}

async fn remove_tenant(context: &Context, name: &str) -> Result<Outcome, Status> {
    super::check_typed(context, name)?;

    let (client, identity) = (&context.client, context.identity());
    if identity.is_administrator {
        client.write(rpc::tenants::REMOVE, v1::RemoveTenantRequest { name: name.to_owned() }).await?;
    } else {
        client
            .write(rpc::self_service::REMOVE_TENANT, v1::RemoveOwnTenantRequest { tenant: name.to_owned() })
            .await?;
    }

    let message = format!("Removed tenant {name}.");
    if identity.tenant == name {
        let other = identity.grants.iter().map(|grant| grant.tenant.as_str()).find(|tenant| *tenant != name);
        return Ok(Outcome::Moved(message, crate::scope::url(other.unwrap_or("default"), "tenants")));
    }
    Ok(Outcome::Done(message))
}

/// Creates a single-use token, and shows it once.
async fn invite(context: &Context) -> Result<Outcome, Status> {
    let app = Some(context.field("app").trim().to_owned()).filter(|app| !app.is_empty());
    let grant = v1::Grant { tenant: context.identity().tenant.clone(), role: role(context)?.into(), app };
    let request = v1::CreateTokenRequest {
        kind: v1::TokenKind::Operator.into(),
        lifetime_s: None,
        login_lifetime_s: login_lifetime_s(context)?,
        uses: Some(1),
        is_personal: false,
        more_grants: context.field("deploys").split_whitespace().map(deployer_of).collect(),
        grant: Some(grant),
    };
    let reply = context.client.write(rpc::tokens::CREATE, request).await?;
    let address = quote(reply.addresses.first().map_or("ADDRESS", String::as_str));

    Ok(Outcome::Dialog(html! { div class="fields" {
        h2 id="dialog-title" { "Invitation" }
        @if reply.link.is_empty() {
            p { "Send this command to the user. It works once, for 24 hours, and is not shown again." }
            p class="dim" {
                "A user without nodectl enters its token on this server's page " code { "/ui/invite" } ". For links, "
                "an administrator runs " code { "nodectl ingress set --dashboard-host HOST" } "."
            }
        } @else {
            p { "Send this link to the user. It works once, for 24 hours, and is not shown again." }
            (crate::sign_in::copyable(&reply.link))
            p { "Or, for a terminal instead of a browser:" }
        }
        (widgets::verbatim_command(&format!("nodectl login {address} --token {}", reply.token)))
        p class="dim" { "A user who is logged in already runs " code { "nodectl tenant join TOKEN" } "." }
        div class="actions" { button type="button" data-close data-focus { "Close" } }
    } }))
}

fn deployer_of(app: &str) -> v1::Grant {
    v1::Grant { tenant: String::new(), role: TenantRole::Deployer.into(), app: Some(app.to_owned()) }
}

fn login_lifetime_s(context: &Context) -> Result<Option<u64>, Status> {
    match context.field("days").trim() {
        "" => Ok(None),
        text => match text.parse::<u64>() {
            Ok(days) if days > 0 => Ok(Some(days.saturating_mul(SECONDS_PER_DAY))),
            _ => Err(Status::invalid_argument(format!("days must be a whole number from 1, not {text:?}"))),
        },
    }
}

fn app_field(app: &str) -> Markup {
    html! { label {
        "For this app; another name adds a role"
        input name="apps" value=(app) placeholder="all apps" autocapitalize="off" data-flag="--app";
    } }
}

fn keep_tokens_field() -> Markup {
    html! { label {
        "An owner's tokens are revoked, except those that you take over (--keep-token)"
        input name="keep_tokens" placeholder="token IDs, separated by spaces" spellcheck="false";
    } }
}

fn keep_tokens(context: &Context) -> Vec<String> {
    context.field("keep_tokens").split_whitespace().map(str::to_owned).collect()
}

fn with_departure(message: String, departure: Option<v1::UserDeparture>) -> String {
    let departure = departure.unwrap_or_default();
    let lists = [
        ("Revoked tokens and invitations", departure.revoked_tokens),
        ("Ended logins", departure.ended_logins),
        ("Invited users who stay", departure.invited_users),
        ("Tokens taken over", departure.kept_tokens),
    ];
    let filled = lists.into_iter().filter(|(_, names)| !names.is_empty());
    filled.fold(message, |message, (heading, names)| format!("{message}\n{heading}: {}", names.join(", ")))
}

pub(super) fn last_owner_field() -> Markup {
    checkbox("force", "Even if the tenant loses its last owner (--force)", false)
}

pub(super) fn role_field(label: &str, selected: &str) -> Markup {
    html! { label { (label) select name="role" {
        @for name in ROLES.map(role_name) { option selected[name == selected] { (name) } }
    } } }
}

pub(super) fn role(context: &Context) -> Result<TenantRole, Status> {
    let known = ROLES.into_iter().find(|role| role_name(*role) == context.field("role"));
    known.ok_or_else(|| Status::invalid_argument("the role must be viewer, deployer or owner"))
}
