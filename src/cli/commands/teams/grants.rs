//! The flags that give a token or an invitation its roles.

use super::user::RoleArgument;
use crate::failure::Failure;
use clap::ValueEnum;
use nodectl_proto::v1;

/// The value of `--grant`: `viewer`, or `deployer:shop-staging`.
pub fn parse(text: &str) -> Result<v1::Grant, Failure> {
    let (role, app) = text.split_once(':').map_or((text, None), |(role, app)| (role, Some(app.to_owned())));
    let role = RoleArgument::from_str(role, false)
        .map_err(|_| Failure::usage("use ROLE or ROLE:APP, where ROLE is viewer, deployer or owner"))?;
    Ok(v1::Grant { tenant: String::new(), role: v1::TenantRole::from(role).into(), app })
}

/// The grants of `--role` and `--app`, followed by those of `--grant`.
pub fn of_flags(role: Option<RoleArgument>, apps: Vec<String>, more: Vec<v1::Grant>) -> Vec<v1::Grant> {
    let grant = |app| v1::Grant {
        tenant: String::new(),
        role: v1::TenantRole::from(role.unwrap_or(RoleArgument::Deployer)).into(),
        app,
    };
    let of_tenant = (role.is_some() && apps.is_empty()).then(|| grant(None));
    of_tenant.into_iter().chain(apps.into_iter().map(Some).map(grant)).chain(more).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views;

    #[test]
    fn apps_limit_the_role_and_further_grants_add_to_it() {
        let viewer = Some(RoleArgument::Viewer);
        for (role, apps, more, expected) in [
            (None, "", "", ""),
            (viewer, "", "", "viewer of "),
            (viewer, "a b", "", "viewer of /a, viewer of /b"),
            (None, "a", "", "deployer of /a"),
            (viewer, "", "deployer:a", "viewer of , deployer of /a"),
            (None, "", "viewer:a deployer:b", "viewer of /a, deployer of /b"),
        ] {
            let apps = apps.split_whitespace().map(str::to_owned).collect();
            let more = more.split_whitespace().map(|text| parse(text).unwrap()).collect();
            assert_eq!(views::Grant::list(&of_flags(role, apps, more)), expected);
        }
        assert!(parse("shop:deployer").is_err());
    }
}
