//! A dialog, as its action declares it.
//!
//! Declaring a field draws it, adds it to the dialog's command, and returns its value for the request. So the three
//! cannot differ. The value is the initial one while the dialog opens, and afterwards the posted one.
//!
//! The form is declared again after each change, and the page adds and removes its parts by their keys. So a field
//! inside an `if` appears only while it applies.

use super::consents::{self, FlagBox};
use super::field::Field;
use super::view::{self, Plan};
use super::{Action, Planning};
use crate::pages::Context;
use crate::states;
use crate::widgets::{self, quote};
use crate::wording::{self, Control};
use maud::{Html, html};
use nodectl_proto::v1;
use std::sync::Arc;
use tonic::Status;

pub(super) struct Form {
    context: Arc<Context>,
    pub is_posted: bool,
    /// Its requests also have the fields of the page's form, so that no reply has to carry a typed password.
    pub extends_page: bool,
    pub verb: String,
    pub title: String,
    parts: Vec<Part>,
    pub own_summary: String,
    pub warnings: Vec<String>,
    details: Vec<Html>,
    /// A plan and its fingerprint, in place of those of `DryRuns/Show`.
    pub own_plan: Option<(Html, String)>,
    pub flag_boxes: Vec<FlagBox>,
    /// The names of the boxes to show although no message asks for them.
    pub offered: Vec<String>,
    /// The failure of an earlier attempt, which may ask for consent.
    pub earlier_refusal: String,
    pub undo_button: Html,
    /// Such as `app stop`.
    subcommand: String,
    arguments: Vec<String>,
    options: Vec<String>,
    pub controls: Vec<Control>,
    /// The first fault of the fields.
    problem: Option<String>,
    name_to_type: Option<String>,
}

struct Part {
    /// `None` for a part that is drawn only when the dialog opens.
    key: Option<String>,
    html: Html,
}

impl Form {
    pub fn opening(context: &Context) -> Self {
        Self {
            context: Arc::new(context.clone()),
            is_posted: false,
            verb: String::new(),
            title: String::new(),
            parts: Vec::new(),
            extends_page: false,
            own_summary: String::new(),
            warnings: Vec::new(),
            details: Vec::new(),
            own_plan: None,
            flag_boxes: Vec::new(),
            offered: Vec::new(),
            earlier_refusal: String::new(),
            undo_button: Html::default(),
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
        if !value.is_empty() {
            self.add_part(name, html! { input type="hidden" name=(name) value=(value); });
        }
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
        let is_given = self.context.is_checked(name);
        let starts_on = is_initially_on || (is_given && !self.is_posted);
        self.add_part(
            name,
            html! { label class="check" { input type="checkbox" name=(name) checked[starts_on]; (label) } },
        );
        if self.is_posted { is_given } else { starts_on }
    }

    /// A box that is the command's `flag`. The field of `--with-data` is named `with_data`.
    pub fn switch(&mut self, flag: &str, label: &str) -> bool {
        let is_on = self.checkbox(&field_name(flag), label, false);
        self.tie(flag, "tick", label);
        self.flag(flag, is_on)
    }

    /// A [`Self::switch`] that is shown only if it `applies`, or is ticked.
    pub fn switch_if(&mut self, applies: bool, flag: &str, label: &str) -> bool {
        (applies || self.context.is_checked(&field_name(flag))) && self.switch(flag, label)
    }

    /// A [`Self::switch`] that appears while the plan or a refusal names its flag.
    pub fn consent(&mut self, flag: &str, label: &str) -> bool {
        self.consent_named(&field_name(flag), flag, label)
    }

    /// For a `flag` with several meanings, such as `--yes`. It is empty if the CLI needs none.
    pub fn consent_named(&mut self, name: &str, flag: &str, label: &str) -> bool {
        let is_on = self.context.is_checked(name);
        self.flag_boxes.push(FlagBox { name: name.to_owned(), label: label.to_owned(), is_on });
        self.tie(flag, "tick", label);
        self.flag(flag, is_on)
    }

    /// Shows the [`Self::consent`] with this field name, although no message names its flag.
    pub fn offer(&mut self, name: &str) {
        self.offered.push(name.to_owned());
    }

    pub fn supersede(&mut self) -> bool {
        if self.context.app(self.context.field("app")).and_then(states::rollout).is_some() {
            self.offer("force");
        }
        self.consent("--force", "Supersede the rollout in progress")
    }

    /// The rollout of a changed variable. The app's page reports its failure, so that may undo a secret too.
    pub fn roll(&mut self) -> Option<v1::RollRequest> {
        let label = "Deploy the change now";
        let deploy = self.checkbox("deploy", label, true);
        self.tie("--no-deploy", "clear", label);
        self.flag("--no-deploy", !deploy);
        Some(v1::RollRequest { deploy, is_awaited: true, force: self.supersede(), ..Default::default() })
    }

    /// Refuses the action unless the user types `name`.
    pub fn confirm_by_typing(&mut self, name: &str) {
        self.name_to_type = Some(name.to_owned());
    }

    /// The plan's first sentence, in place of the server's.
    pub fn summary(&mut self, sentence: impl Into<String>) {
        self.own_summary = sentence.into();
    }

    /// A warning above the button.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.warnings.push(text.into());
    }

    /// Adds to Details, once.
    pub fn details(&mut self, part: Html) {
        self.details.push(part);
    }

    /// Adds a button to the message of success, which opens `action` with `parameters`.
    pub fn undo(&mut self, action: &str, parameters: &[(&str, &str)]) {
        let url = widgets::url(&format!("do/{action}"), parameters);
        self.undo_button = html! { button type="button" class="remedy" data-dialog=(url) { "Undo" } };
    }

    /// The button holds to this plan, which goes under Details, instead of to a dry run.
    pub fn set_plan(&mut self, plan: Html) {
        let fingerprint = crate::layout::hash(&plan);
        self.own_plan = Some((plan, fingerprint));
    }

    /// Adds to the fields, once.
    pub fn show(&mut self, part: Html) {
        self.parts.push(Part { key: None, html: part });
    }

    /// Adds a part that stays as it is while the form has one with this key.
    pub fn add_part(&mut self, key: &str, html: Html) {
        self.parts.push(Part { key: Some(key.to_owned()), html });
    }

    /// A fact that holds whatever the cluster's state is.
    pub fn note(&mut self, text: &str) {
        self.add_part(text, html! { p class="dim" { (widgets::prose(text)) } });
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

    /// The parts with a key, which follow the posted values.
    pub fn render_fields(&self) -> Html {
        html! { @for part in self.parts.iter().filter(|part| part.key.is_some()) { (part.render()) } }
    }

    pub fn render(&self, action: &Action) -> Html {
        let url = widgets::url(&format!("do/{}", action.name), &[]);
        let class = if action.is_destructive { "danger" } else { "primary" };
        let details = html! {
            div class="fields" data-details {}
            @for part in &self.details { (part) }
            div data-cli { (self.command()) }
        };
        html! { form class="fields" method="post" action=(url) data-optional-plan[!action.needs_plan()] data-extends[self.extends_page] {
            h2 id="dialog-title" { (self.title) }
            div class="fields body" data-fields { @for part in &self.parts { (part.render()) } }
            div class="fields" data-plan aria-live="polite" {
                @if action.planning == Planning::Absent {
                    (Plan::of_form(self).render(self).0)
                } @else {
                    p class="dim" { "Asking the server what this changes…" }
                }
            }
            div class="error" role="alert" {}
            div class="fields" data-consents { (consents::render(self, &[], "")) }
            @if let Some(name) = &self.name_to_type {
                (widgets::input(&format!("Type {name} to confirm"), "confirm", "", "", true))
            }
            (view::details(&details))
            div class="actions" {
                button type="button" data-close data-focus[action.is_destructive] { "Cancel" }
                button type="submit" class=(class) data-busy="Working…" { (self.verb) }
            }
        } }
    }
}

impl Part {
    fn render(&self) -> Html {
        html! { @if let Some(key) = &self.key { div data-key=(key) { (self.html) } } @else { (self.html) } }
    }
}

pub(super) fn field_name(flag: &str) -> String {
    flag.trim_start_matches('-').replace('-', "_")
}
