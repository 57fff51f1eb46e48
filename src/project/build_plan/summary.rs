//! A plan as `nodectl plan` and the build's log show it.

use super::{BuildPlan, Condition, Inputs};
use crate::languages::NODE;
use data_encoding::HEXLOWER;
use serde::Serialize;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The start of the description of [`BuildPlan::outputs`].
pub(crate) const ANY_OUTPUT: &str = "a server that the build writes";
const BUILT_SITE: &str = "a static site from the build's output";

#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// `buildpacks`, `builder`, `dockerfile`, `static`, `image` or `compose`.
    pub method: &'static str,
    /// The stack, builder, Dockerfile or image, unless it is the default.
    pub from: Option<String>,
    pub buildpacks: Vec<String>,
    pub versions: BTreeMap<&'static str, String>,
    pub workspace: Option<String>,
    /// Commands or descriptions, in order of preference.
    pub web: Vec<String>,
    pub document_root: Option<String>,
    pub port: Option<u16>,
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

impl Summary {
    pub fn of(plan: &BuildPlan, inputs: &Inputs) -> Self {
        Self {
            method: if plan.builder.is_empty() { "buildpacks" } else { "builder" },
            from: [&plan.builder, &inputs.stack].into_iter().find(|name| !name.is_empty()).cloned(),
            buildpacks: plan.buildpacks.iter().map(|reference| public_name(reference)).collect(),
            versions: plan.versions.clone(),
            workspace: plan.choices.workspace.clone(),
            web: web(plan, inputs),
            document_root: plan.document_root.clone().or_else(|| plan.site_directory.clone()),
            port: plan.port,
            notes: plan.notes.clone(),
            warnings: plan.warnings.clone(),
        }
    }

    /// A table of everything but the notes and warnings.
    pub fn lines(&self) -> Vec<String> {
        let versions: Vec<String> =
            self.versions.iter().map(|(runtime, version)| format!("{runtime} {version}")).collect();
        let has_defaults = versions.is_empty() && !self.buildpacks.is_empty();
        let rows = [
            ("method", Some(self.method.to_owned())),
            ("from", self.from.clone()),
            ("buildpacks", Some(self.buildpacks.join(", "))),
            (
                "versions",
                Some(if has_defaults { "the buildpack's default".into() } else { versions.join(", ") }),
            ),
            ("workspace", self.workspace.clone()),
            ("web", Some(self.web.join(", or else "))),
            ("document root", self.document_root.clone()),
            ("port", self.port.map(|port| format!("{port} (fixed in the source)"))),
        ];
        let line = |(name, value): (&str, Option<String>)| {
            let value = value.filter(|text| !text.is_empty())?.replace(char::is_control, " ");
            Some(format!("{name:<15}{value}"))
        };
        rows.into_iter().filter_map(line).collect()
    }
}

/// A buildpack's reference without credentials. A query may hold a token but also select a version, so its hash remains.
pub fn public_name(reference: &str) -> String {
    let Some((scheme, rest)) = reference.split_once("://") else { return reference.to_owned() };
    let authority = rest.split('/').next().unwrap_or(rest);
    let rest = &rest[authority.rfind('@').map_or(0, |at| at + 1)..];
    match rest.split_once('?') {
        Some((path, query)) => format!("{scheme}://{path}?{}", &HEXLOWER.encode(&Sha256::digest(query))[..8]),
        None => format!("{scheme}://{rest}"),
    }
}

fn web(plan: &BuildPlan, inputs: &Inputs) -> Vec<String> {
    let settled = match (plan.procfile.get("web"), &plan.go_program) {
        _ if plan.site_directory.is_some() => Some("a static site".to_owned()),
        _ if inputs.has_web_command => Some("the manifest's command".to_owned()),
        (Some(line), _) => Some(line.clone()),
        _ if !inputs.uses_default_web(&plan.procfile, &[]) && inputs.current_web.is_none() => {
            Some("none".to_owned())
        }
        (_, program) => program.as_ref().map(|name| format!("the program {name}")),
    };
    if let Some(text) = settled {
        return vec![text];
    }

    let mut choices = Vec::new();
    for start in &plan.starts {
        match &start.condition {
            Condition::File(file) => choices.push(format!("{} (if the build writes {file})", start.line)),
            Condition::HerokuPhp if !plan.has_heroku_method() => {}
            _ => return [choices, vec![start.line.clone()]].concat(),
        }
    }
    if let Some(output) = plan.outputs.first().filter(|_| plan.framework.is_none()) {
        choices.push(format!("{ANY_OUTPUT} (such as `{}`)", output.line));
    }
    let is_node = plan.buildpacks == [NODE];
    choices.push(match &plan.start_script {
        Some(script) if is_node => format!("the start script: {script}"),
        None if is_node && plan.builds_site => BUILT_SITE.to_owned(),
        _ => "the buildpack's default, if it has one".to_owned(),
    });
    choices.extend(plan.served_output.as_ref().map(|file| format!("{BUILT_SITE} (if that lacks {file})")));
    choices
}
