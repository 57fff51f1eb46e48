//! Changes a user's roles, or removes the user.

use super::access::{lose_last_owner, role_field};
use crate::actions::{Action, Declared, Form, Outcome, call};
use crate::identity::Right::Owner;
use crate::identity::{self, role_name};
use crate::widgets::quote;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};
use std::collections::BTreeSet;
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("user-role", Owner, |form| Box::pin(change_role(form))),
    Action::reading("user-remove", Owner, |form| Box::pin(remove(form))).destructive(),
];

/// The part of a user's access that a dialog acts on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// The whole login.
    Cluster,
    /// Every role in a tenant.
    Tenant(String),
    /// The role for a whole tenant, or for one of its apps.
    Role { tenant: String, app: Option<String> },
}

impl Scope {
    fn of(grant: &v1::Grant) -> Self {
        Scope::Role { tenant: grant.tenant.clone(), app: grant.app.clone() }
    }

    /// The value of its choice in a form.
    fn value(&self) -> String {
        match self {
            Scope::Cluster => "*".to_owned(),
            Scope::Tenant(tenant) => format!("{tenant}/*"),
            Scope::Role { tenant, app: None } => tenant.clone(),
            Scope::Role { tenant, app: Some(app) } => format!("{tenant}/{app}"),
        }
    }

    fn tenant(&self) -> &str {
        match self {
            Scope::Cluster => "",
            Scope::Tenant(tenant) | Scope::Role { tenant, .. } => tenant,
        }
    }

    fn covers(&self, grant: &v1::Grant) -> bool {
        match self {
            Scope::Cluster => true,
            Scope::Tenant(tenant) => grant.tenant == *tenant,
            Scope::Role { .. } => *self == Scope::of(grant),
        }
    }
}

/// The user of a dialog, as the viewer may see them.
struct Subject {
    /// The name or ID with which requests select the user.
    id: String,
    user: v1::UserView,
    /// Those that the user has created.
    tokens: Vec<v1::Token>,
}

async fn change_role(form: &mut Form) -> Declared {
    let subject = read_subject(form).await?;
    let user = &subject.user;
    let context = form.context();

    let mut scopes: Vec<Scope> = user.grants.iter().map(Scope::of).collect();
    let mut others = BTreeSet::new();
    for tenant in user.grants.iter().map(|grant| &grant.tenant) {
        others.insert(Scope::Role { tenant: tenant.clone(), app: None });
        if *tenant != context.identity().tenant {
            continue;
        }
        for app in context.apps() {
            others.insert(Scope::Role {
                tenant: tenant.clone(),
                app: Some(crate::states::app_name(app).to_owned()),
            });
        }
    }
    others.retain(|scope| !scopes.contains(scope));
    scopes.extend(others);

    let held =
        |scope: &Scope| user.grants.iter().filter(|grant| scope.covers(grant)).map(v1::Grant::role).max();
    let label = |scope: Scope| {
        let place = if matches!(scope, Scope::Role { app: None, .. }) { "All of " } else { "" };
        let label = format!("{place}{} (now {})", scope.value(), held(&scope).map_or("no role", role_name));
        (scope, label)
    };
    let scope = scope_field(form, "For", scopes.into_iter().map(label).collect())?;
    let old_role = held(&scope);
    name_dialog(form, &subject, &scope, "Change", "user set");
    form.title = format!("Change the role of {}", user.name);

    let role = role_field(form, "Role", role_name(old_role.unwrap_or(TenantRole::Viewer)))?;
    form.argument(role_name(role));
    let (app, is_tenant_role) = role_options(form, &scope);
    let message = format!("{} is now {} of {}.", user.name, role_name(role), scope.value());
    if old_role != Some(role) {
        form.summary(format!("{} becomes {} of {}.", user.name, role_name(role), scope.value()));
    }

    let is_demoted = old_role == Some(TenantRole::Owner) && role != TenantRole::Owner;
    let request = v1::SetRoleRequest {
        tenant: scope.tenant().to_owned(),
        user: subject.id.clone(),
        role: role.into(),
        keep_tokens: if is_demoted { token_fields(form, &subject, &scope) } else { Vec::new() },
        force: lose_last_owner(form),
        app,
        is_tenant_role,
    };
    Ok(call(rpc::tenants::SET_ROLE, request, |reply| with_departure(message, reply.departure)))
}

async fn remove(form: &mut Form) -> Declared {
    let subject = read_subject(form).await?;
    let user = &subject.user;
    let context = form.context();
    let widest = match context.identity().sees_whole_cluster() {
        true => Scope::Cluster,
        false => Scope::Tenant(context.identity().tenant.clone()),
    };

    let scope = scope_field(form, "Remove", removal_choices(user, widest))?;
    name_dialog(form, &subject, &scope, "Remove", "user rm");
    let (app, is_tenant_role) = role_options(form, &scope);

    let (lost, kept): (Vec<&v1::Grant>, Vec<&v1::Grant>) =
        user.grants.iter().partition(|it| scope.covers(it));
    let loses_tokens = user.is_administrator || lost.iter().any(|grant| grant.role() == TenantRole::Owner);
    let loss = match &scope {
        Scope::Cluster => "all access to the cluster".to_owned(),
        Scope::Tenant(tenant) => format!("all access to {tenant}"),
        Scope::Role { .. } => format!("the role {}", identity::describe(lost)),
    };
    let rest =
        if kept.is_empty() { String::new() } else { format!(", and stays {}", identity::describe(kept)) };
    form.summary(format!("{} loses {loss}{rest}.", user.name));

    let request = v1::RemoveUserRequest {
        tenant: scope.tenant().to_owned(),
        user: subject.id.clone(),
        keep_tokens: if loses_tokens { token_fields(form, &subject, &scope) } else { Vec::new() },
        force: lose_last_owner(form),
        app,
        is_tenant_role,
    };
    let message = format!("{} has lost {loss}{rest}.", user.name);
    Ok(call(rpc::tenants::REMOVE_USER, request, |reply| with_departure(message, reply.departure)))
}

/// `widest`, and then each part of it that is less than the one above.
fn removal_choices(user: &v1::UserView, widest: Scope) -> Vec<(Scope, String)> {
    let all = if widest == Scope::Cluster { "the cluster" } else { widest.tenant() };
    let label = format!("All access to {all}");
    let mut choices = vec![(widest, label)];

    let tenants: BTreeSet<&String> = user.grants.iter().map(|grant| &grant.tenant).collect();
    for tenant in &tenants {
        if tenants.len() > 1 {
            choices.push((Scope::Tenant(tenant.to_string()), format!("Only the access to {tenant}")));
        }
        let grants: Vec<&v1::Grant> = user.grants.iter().filter(|grant| grant.tenant == **tenant).collect();
        if grants.len() > 1 {
            for grant in grants {
                choices.push((Scope::of(grant), format!("Only the role {}", identity::describe([grant]))));
            }
        }
    }
    choices
}

async fn read_subject(form: &mut Form) -> Result<Subject, Status> {
    let id = form.parameter("id");
    let context = form.context();
    let users = context.read(rpc::tenants::LIST_USERS, v1::ListUsersRequest::default()).await?.users;
    let is_named = |user: &v1::UserView| match id.rsplit_once('#') {
        Some((_, digits)) => user.id == digits,
        None => user.name == id,
    };
    let user = users
        .into_iter()
        .find(is_named)
        .ok_or_else(|| Status::not_found(format!("there is no user {id}")))?;

    // A member's name is recorded with the start of the ID.
    let suffix = format!("#{:.8}", user.id);
    let views = context.read(rpc::tokens::LIST, v1::ListTokensRequest::default()).await?.tokens;
    let mut tokens: Vec<v1::Token> = views.into_iter().filter_map(|view| view.token).collect();
    tokens.retain(|it| {
        it.created_by.ends_with(&suffix) || (user.is_administrator && it.created_by == user.name)
    });
    Ok(Subject { id, user, tokens })
}

/// The chosen scope, which is the first at the start. A single choice needs no field.
fn scope_field(form: &mut Form, label: &str, choices: Vec<(Scope, String)>) -> Result<Scope, Status> {
    let values: Vec<String> = choices.iter().map(|(scope, _)| scope.value()).collect();
    let labelled: Vec<(&str, &str)> =
        values.iter().zip(&choices).map(|(value, (_, label))| (value.as_str(), label.as_str())).collect();

    // A choice that was posted must still exist, or else a narrow removal would become a wide one.
    let value = match labelled[..] {
        [(only, _)] if form.context().field("scope").is_empty() => only.to_owned(),
        _ => form.input("scope", label).choices(&labelled).value(),
    };
    let chosen = choices.into_iter().map(|(scope, _)| scope).find(|scope| scope.value() == value);
    chosen.ok_or_else(|| Status::failed_precondition("the user's roles have changed: open this dialog again"))
}

fn name_dialog(form: &mut Form, subject: &Subject, scope: &Scope, verb: &str, subcommand: &str) {
    let in_tenant = match scope.tenant() {
        "" => String::new(),
        tenant => format!("--tenant {} ", quote(tenant)),
    };
    form.name(verb, &subject.user.name, &format!("{in_tenant}{subcommand}"));
    form.argument(&subject.id);
}

/// The request's `app` and `is_tenant_role`.
fn role_options(form: &mut Form, scope: &Scope) -> (String, bool) {
    let Scope::Role { app, .. } = scope else { return (String::new(), false) };
    let app = app.clone().unwrap_or_default();
    form.option("--app", &app);
    let is_tenant_role = form.flag("--tenant-role", app.is_empty());
    (app, is_tenant_role)
}

/// A box for each token that would be revoked with the user's role. Returns the ids of those to take over.
fn token_fields(form: &mut Form, subject: &Subject, scope: &Scope) -> Vec<String> {
    let mut kept = Vec::new();
    for token in subject.tokens.iter().filter(|token| token.uses_left != Some(0)) {
        let tenant = token.grant.as_ref().map_or("", |grant| grant.tenant.as_str());
        if *scope != Scope::Cluster && tenant != scope.tenant() {
            continue;
        }

        let purpose = identity::token_purpose(token);
        let roles = identity::token_roles(token);
        let label = format!("Keep their {purpose} ({roles}) as mine, instead of revoking it");
        if form.checkbox(&format!("keep.{}", token.id), &label, false) {
            form.option("--keep-token", &token.id);
            kept.push(token.id.clone());
        }
    }
    kept
}

fn with_departure(message: String, departure: Option<v1::UserDeparture>) -> Outcome {
    let departure = departure.unwrap_or_default();
    let mut lines = vec![message];
    for (verb, ids) in [("Revoked", departure.revoked_tokens), ("Took over", departure.kept_tokens)] {
        if !ids.is_empty() {
            lines.push(format!("{verb} {} of their tokens, invitations and trusts.", ids.len()));
        }
    }
    for (heading, names) in
        [("Ended logins", departure.ended_logins), ("Invited users who stay", departure.invited_users)]
    {
        if !names.is_empty() {
            lines.push(format!("{heading}: {}", names.join(", ")));
        }
    }
    Outcome::Done(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_starts_with_all_access_and_offers_only_smaller_parts() {
        let grant = |tenant: &str, app: Option<&str>| v1::Grant {
            tenant: tenant.into(),
            role: TenantRole::Viewer.into(),
            app: app.map(str::to_owned),
        };
        let values = |grants: Vec<v1::Grant>| {
            let choices = removal_choices(&v1::UserView { grants, ..Default::default() }, Scope::Cluster);
            choices.iter().map(|(scope, _)| scope.value()).collect::<Vec<_>>()
        };

        assert_eq!(values(vec![grant("hr", None)]), ["*"]);
        assert_eq!(
            values(vec![grant("hr", None), grant("billing", None), grant("billing", Some("shop"))]),
            ["*", "billing/*", "billing", "billing/shop", "hr/*"]
        );
    }
}
