//! Keeps the lines of `.env` that derive one value from others, so that a changed value reaches them.

use super::Record;
use crate::compose::interpolate::{Formula, Interpolator};
use crate::compose::{Error, Source};
use crate::dotenv::Variables;
use std::collections::BTreeSet;

impl Record {
    /// The given values and the derived ones. A given value wins, as a variable of the shell does over `.env`.
    pub(in crate::compose) fn values(&self) -> Result<Variables, Error> {
        let mut values = self.variables.clone();
        let mut interpolator = Interpolator::default();
        for formula in self.formulas.iter().filter(|it| !self.variables.contains_key(&it.name)) {
            let value = interpolator
                .expand(&formula.expression, &|name: &str| values.get(name).cloned())
                .map_err(Error)?;
            values.insert(formula.name.clone(), value);
        }
        Ok(values)
    }

    /// Stores the values of `names`, or their formulas with the values that those need.
    pub(super) fn store_values(&mut self, source: &Source, names: BTreeSet<String>) {
        self.formulas = repeatable(source);
        let names = with_inputs(names, &self.formulas);
        self.formulas.retain(|formula| names.contains(&formula.name));

        self.variables.clone_from(&source.variables);
        self.variables.retain(|name, _| names.contains(name));
        for formula in &self.formulas {
            self.variables.remove(&formula.name);
        }
    }
}

/// The formulas that give their value again from the final values of the others. A line that a later one replaces does not.
pub(super) fn repeatable(source: &Source) -> Vec<Formula> {
    // Without encrypted passwords, the record keeps the derived values themselves.
    if source.unencrypted.is_none() {
        return Vec::new();
    }

    let mut interpolator = Interpolator::default();
    let mut later = BTreeSet::new();
    let mut formulas = Vec::new();
    for formula in source.formulas.iter().rev() {
        let value =
            interpolator.expand(&formula.expression, &|name: &str| source.variables.get(name).cloned());
        if later.insert(formula.name.clone())
            && formula.inputs().iter().all(|name| !later.contains(name))
            && value.is_ok_and(|value| source.variables.get(&formula.name) == Some(&value))
        {
            formulas.push(formula.clone());
        }
    }
    formulas.reverse();
    formulas
}

/// `names`, and all values that they are derived from.
pub(super) fn with_inputs(mut names: BTreeSet<String>, formulas: &[Formula]) -> BTreeSet<String> {
    for formula in formulas.iter().rev() {
        if names.contains(&formula.name) {
            names.extend(formula.inputs());
        }
    }
    names
}
