//! A field of a [`Form`]. The methods that return its value also draw it.

use super::form::Form;
use super::words;
use maud::{Html, html};

#[must_use]
pub(super) struct Field<'a> {
    form: &'a mut Form,
    name: String,
    label: String,
    initial: String,
    hint: String,
    kind: Kind,
    is_required: bool,
    is_secret: bool,
}

enum Kind {
    /// With suggestions.
    Line(Vec<String>),
    Lines(u32),
    LocalTime,
    /// Values with their labels.
    Choice(Vec<(String, String)>),
}

impl<'a> Field<'a> {
    pub fn new(form: &'a mut Form, name: &str, label: &str) -> Self {
        Self {
            form,
            name: name.to_owned(),
            label: label.to_owned(),
            initial: String::new(),
            hint: String::new(),
            kind: Kind::Line(Vec::new()),
            is_required: false,
            is_secret: false,
        }
    }

    pub fn initial(self, value: &str) -> Self {
        Self { initial: value.to_owned(), ..self }
    }

    /// The text in the empty field: an example, or the meaning of leaving it empty.
    pub fn hint(self, text: &str) -> Self {
        Self { hint: text.to_owned(), ..self }
    }

    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub fn secret(self) -> Self {
        Self { is_secret: true, ..self }
    }

    pub fn lines(self, rows: u32) -> Self {
        Self { kind: Kind::Lines(rows), ..self }
    }

    pub fn suggest<'b>(self, values: impl Iterator<Item = &'b str>) -> Self {
        Self { kind: Kind::Line(values.map(str::to_owned).collect()), ..self }
    }

    pub fn local_time(self) -> Self {
        Self { kind: Kind::LocalTime, ..self }
    }

    /// Offers `values`, and starts with the first. An empty one is labelled with the hint.
    pub fn among(self, values: &[impl AsRef<str>]) -> Self {
        let hint = self.hint.clone();
        let mut choices = Vec::new();
        for value in values {
            let value: &str = value.as_ref();
            choices.push((value, if value.is_empty() { hint.as_str() } else { value }));
        }
        self.choices(&choices)
    }

    /// Offers values with their labels, and starts with the first.
    pub fn choices(self, choices: &[(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        let choices: Vec<(String, String)> = choices
            .iter()
            .map(|(value, label)| (value.as_ref().to_owned(), label.as_ref().to_owned()))
            .collect();
        let initial = choices.first().map(|(value, _)| value.clone()).unwrap_or_default();
        Self { kind: Kind::Choice(choices), initial, ..self }
    }

    /// The value as it was typed, with Unix line ends.
    pub fn verbatim(mut self) -> String {
        self.declare()
    }

    /// The value without the spaces around it.
    pub fn value(self) -> String {
        self.verbatim().trim().to_owned()
    }

    /// The value, which is the command's next argument.
    pub fn argument(mut self) -> String {
        let value = self.declare().trim().to_owned();
        self.form.argument_or(&value, &self.name.to_uppercase());
        value
    }

    /// The value, which is that of the command's `flag`.
    pub fn option(mut self, flag: &str) -> String {
        let value = self.declare().trim().to_owned();
        let is_missing = value.is_empty() && self.is_required;
        self.form.option(flag, &if is_missing { self.name.to_uppercase() } else { value.clone() });
        self.form.tie(flag, "fill in", &self.label);
        value
    }

    /// The words of the value, for each of which the command repeats `flag`.
    pub fn options(mut self, flag: &str) -> Vec<String> {
        let values = words(&self.declare());
        for value in &values {
            self.form.option(flag, value);
        }
        self.form.tie(flag, "fill in", &self.label);
        values
    }

    /// The value, if the user has changed it. Another field keeps what somebody else may have set since.
    pub fn changed(mut self) -> Option<String> {
        let context = self.form.context();
        let name = format!("was.{}", self.name);
        self.form.add_part(&name, html! { input type="hidden" name=(name) value=(self.initial); });

        let is_sent = self.form.is_posted && context.fields.0.contains_key(&self.name);
        let value = self.declare().trim().to_owned();
        (is_sent && value != context.field(&name).trim()).then_some(value)
    }

    fn declare(&mut self) -> String {
        let context = self.form.context();
        let given = context.fields.0.get(&self.name).map(|value| value.replace("\r\n", "\n"));
        // The link that opens a dialog may fill it in.
        if !self.form.is_posted
            && !self.is_secret
            && let Some(value) = &given
        {
            self.initial.clone_from(value);
        }
        let markup = self.render();
        self.form.add_part(&self.name, markup);
        if !self.form.is_posted {
            return self.initial.clone();
        }

        // A field that has just appeared was not sent.
        let value = given.unwrap_or_else(|| self.initial.clone());
        if self.is_required && value.trim().is_empty() {
            self.form.object(format!("Fill in “{}”.", self.label));
        }
        value
    }

    fn render(&self) -> Html {
        let Self { name, initial, hint, is_required, .. } = self;
        let class = self.is_secret.then_some("secret");
        html! { label { (self.label) @match &self.kind {
            Kind::Line(suggestions) => {
                @let list = (!suggestions.is_empty()).then(|| format!("{name}-suggestions"));
                @if let Some(id) = &list { datalist id=(id) { @for value in suggestions { option value=(value) {} } } }
                input class=[class] list=[list.as_deref()] name=(name) value=(initial) placeholder=(hint) required[*is_required]
                    spellcheck="false" autocomplete="off" autocapitalize="off";
            }
            // HTML drops the first newline of a textarea, which must not be the value's own.
            Kind::Lines(rows) => {
                textarea class=[class] name=(name) rows=(rows) placeholder=(hint) required[*is_required]
                    spellcheck="false" autocomplete="off" autocapitalize="off" { "\n" (initial) }
            }
            Kind::LocalTime => { input type="datetime-local" name=(name) step="1"; }
            Kind::Choice(choices) => {
                select name=(name) {
                    @for (value, label) in choices { option value=(value) selected[value == initial] { (label) } }
                }
            }
        } } }
    }
}
