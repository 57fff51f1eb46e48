//! A dialog, as its action declares it.
//!
//! Declaring a field draws it, adds it to the dialog's command, and returns its value for the request. So the three
//! cannot differ. The value is the initial one while the dialog opens, and afterwards the posted one.

use super::field::Field;
use super::{Action, Planning};
use crate::pages::Context;
use crate::widgets::{self, quote};
use crate::wording::{self, Control};
use maud::{Html, html};
use nodectl_proto::v1;
use std::sync::Arc;
use tonic::Status;

pub(super) struct Form {
    context: Arc<Context>,
    pub is_posted: bool,
    verb: String,
    pub title: String,
    parts: Vec<Html>,
    /// A plan and its fingerprint, in place of those of `DryRuns/Show`.
    pub own_plan: Option<(Html, String)>,
    /// Such as `app stop`.
    subcommand: String,
    arguments: Vec<String>,
    options: Vec<String>,
    controls: Vec<Control>,
    /// The first fault of the fields.
    problem: Option<String>,
    name_to_type: Option<String>,
}

impl Form {
    pub fn opening(context: &Context) -> Self {
        Self {
            context: Arc::new(context.clone()),
            is_posted: false,
            verb: String::new(),
            title: String::new(),
            parts: Vec::new(),
            own_plan: None,
            subcommand: String::new(),
            arguments: Vec::new(),
            options: Vec::new(),
            controls: Vec::new(),
            problem: None,
            name_to_type: None,
        }
    }

    pub fn posted(context: &Context) -> Self {
        Self { is_posted: true, ..Self::opening(context) }
    }

    pub fn context(&self) -> Arc<Context> {
        self.context.clone()
    }

    /// Sets the button's `verb`, the title of the verb and its `object`, and the CLI's `subcommand`.
    pub fn name(&mut self, verb: &str, object: &str, subcommand: &str) {
        self.verb = verb.to_owned();
        self.title = format!("{verb} {object}");
        self.subcommand = subcommand.to_owned();
    }

    /// [`Self::name`] for an action on the parameter `name`, which is also the command's argument.
    pub fn subject(&mut self, verb: &str, name: &str, subcommand: &str) -> String {
        let value = self.parameter(name);
        self.name(verb, &value, subcommand);
        self.argument(&value);
        value
    }

    /// A value from the button that opened the dialog.
    pub fn parameter(&mut self, name: &str) -> String {
        let value = self.context.field(name).trim().to_owned();
        self.show(html! { @if !value.is_empty() { input type="hidden" name=(name) value=(value); } });
        value
    }

    /// The parameter `app`, as the command's `-a`.
    pub fn app(&mut self) -> String {
        let app = self.parameter("app");
        self.option("-a", &app);
        app
    }

    pub fn input(&mut self, name: &str, label: &str) -> Field<'_> {
        Field::new(self, name, label)
    }

    /// The parameter `name`, or a required field if the button gave none.
    pub fn parameter_or_input(&mut self, name: &str, label: &str) -> String {
        match self.context.field(name) {
            "" => self.input(name, label).required().value(),
            _ => self.parameter(name),
        }
    }

    pub fn checkbox(&mut self, name: &str, label: &str, is_initially_on: bool) -> bool {
        self.draw_box("check", name, label, is_initially_on)
    }

    /// A box that is the command's `flag`. The field of `--with-data` is named `with_data`.
    pub fn switch(&mut self, flag: &str, label: &str) -> bool {
        let is_on = self.checkbox(&field_name(flag), label, false);
        self.tie(flag, "tick", label);
        self.flag(flag, is_on)
    }

    /// A [`Self::switch`] that answers a refusal, and appears after one.
    pub fn consent(&mut self, flag: &str, label: &str) -> bool {
        self.consent_named(&field_name(flag), flag, label)
    }

    /// For a `flag` with several meanings, such as `--yes`. It is empty if the CLI needs none.
    pub fn consent_named(&mut self, name: &str, flag: &str, label: &str) -> bool {
        let is_on = self.draw_box("check consent", name, label, false);
        self.tie(flag, "tick", label);
        self.flag(flag, is_on)
    }

    fn draw_box(&mut self, class: &str, name: &str, label: &str, is_initially_on: bool) -> bool {
        self.show(html! {
            label class=(class) { input type="checkbox" name=(name) checked[is_initially_on]; (label) }
        });
        if self.is_posted { self.context.is_checked(name) } else { is_initially_on }
    }

    pub fn supersede(&mut self) -> bool {
        self.consent("--force", "Supersede the rollout in progress")
    }

    /// The rollout of a changed variable, which the dialog does not wait for.
    pub fn roll(&mut self) -> Option<v1::RollRequest> {
        let label = "Deploy the change now";
        let deploy = self.checkbox("deploy", label, true);
        self.tie("--no-deploy", "clear", label);
        self.flag(if deploy { "--detach" } else { "--no-deploy" }, true);
        Some(v1::RollRequest { deploy, force: self.supersede(), ..Default::default() })
    }

    /// Refuses the action unless the user types `name`.
    pub fn confirm_by_typing(&mut self, name: &str) {
        self.show(widgets::input(&format!("Type {name} to confirm"), "confirm", "", "", true));
        self.name_to_type = Some(name.to_owned());
    }

    pub fn set_plan(&mut self, plan: Html) {
        let fingerprint = crate::layout::hash(&plan);
        self.own_plan = Some((plan, fingerprint));
    }

    pub fn show(&mut self, part: Html) {
        self.parts.push(part);
    }

    /// A fact that holds whatever the cluster's state is.
    pub fn note(&mut self, text: &str) {
        self.show(html! { p { (widgets::prose(text)) } });
    }

    /// The area for the output of a deploy.
    pub fn output(&mut self) {
        self.show(html! { pre class="output" role="log" tabindex="0" aria-label="Output" {} });
    }

    /// Adds an argument to the command, unless it is empty.
    pub fn argument(&mut self, value: &str) {
        self.arguments.extend((!value.is_empty()).then(|| quote(value)));
    }

    /// As [`Self::argument`], with `placeholder` in place of an empty value.
    pub fn argument_or(&mut self, value: &str, placeholder: &str) {
        self.argument(if value.is_empty() { placeholder } else { value });
    }

    /// Adds an option to the command, unless its value is empty.
    pub fn option(&mut self, flag: &str, value: &str) {
        let separator = if value.starts_with('-') && value != "-" { "=" } else { " " };
        self.options.extend((!value.is_empty()).then(|| format!("{flag}{separator}{}", quote(value))));
    }

    /// Adds `flag` to the command if `is_on`, which it returns.
    pub fn flag(&mut self, flag: &str, is_on: bool) -> bool {
        self.options.extend((is_on && !flag.is_empty()).then(|| flag.to_owned()));
        is_on
    }

    /// Has errors name the control with this `label` in place of `flag`.
    pub fn tie(&mut self, flag: &str, verb: &'static str, label: &str) {
        self.controls.push(Control { flag: flag.to_owned(), verb, label: label.to_owned() });
    }

    pub fn reword(&self, message: &str) -> String {
        wording::for_dialog(message, &self.controls)
    }

    /// Refuses the posted form with `problem`. The rest of it is still declared, for its command.
    pub fn object(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    pub fn check_fields(&self) -> Result<(), Status> {
        self.problem.as_ref().map_or(Ok(()), |problem| Err(Status::invalid_argument(problem)))
    }

    pub fn check_typed_name(&self) -> Result<(), Status> {
        match self.name_to_type.as_deref().filter(|name| *name != self.context.field("confirm").trim()) {
            Some(name) => Err(Status::invalid_argument(format!("type {name} to confirm"))),
            None => Ok(()),
        }
    }

    /// Empty if the CLI has none for this action.
    pub fn command(&self) -> Html {
        let mut words = vec![format!("nodectl {}", self.subcommand)];
        words.extend(self.arguments.iter().chain(&self.options).cloned());
        html! { @if !self.subcommand.is_empty() { (widgets::command(&words.join(" "))) } }
    }

    pub fn render(&self, action: &Action) -> Html {
        let url = widgets::url(&format!("do/{}", action.name), &[]);
        let has_plan = action.planning != Planning::Absent;
        let class = if action.is_destructive { "danger" } else { "primary" };
        html! { form class="fields" method="post" action=(url) data-urgent[action.planning == Planning::Urgent] {
            h2 id="dialog-title" { (self.title) }
            @for part in &self.parts { (part) }
            @if has_plan {
                div class="fields" data-plan aria-live="polite" { p class="dim" { "Asking the server what this changes…" } }
            }
            div data-cli { (self.command()) }
            p class="error" role="alert" {}
            div class="actions" {
                button type="button" data-close data-focus[action.is_destructive] { "Cancel" }
                button type="submit" class=(class) data-busy="Working…" { (self.verb) }
            }
        } }
    }
}

fn field_name(flag: &str) -> String {
    flag.trim_start_matches('-').replace('-', "_")
}
