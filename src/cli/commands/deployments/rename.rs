//! `deploy -a APP` with a manifest: replaces the app's name in the text, which keeps its line numbers.

use serde::Deserialize;
use std::collections::BTreeMap;
use toml::Spanned;

/// The keys that name the app. The server validates the rest.
#[derive(Deserialize)]
struct Names {
    app: Option<Spanned<String>>,
    #[serde(default)]
    environment: BTreeMap<String, Names>,
}

/// Makes the manifest deploy `app` in the selected environment. Returns a note if it named another app.
/// Invalid TOML is left for the parser to report.
pub(super) fn set_app(text: &mut String, app: &str, environment: Option<&str>) -> Option<String> {
    let mut names: Names = toml::from_str(text).ok()?;
    let own = environment.and_then(|name| names.environment.remove(name)?.app);
    let Some(written) = own.or(names.app) else {
        text.insert_str(0, &format!("app = \"{app}\"\n"));
        return None;
    };

    text.replace_range(written.span(), &format!("\"{app}\""));
    let written = crate::output::plain(written.get_ref());
    (written != app).then(|| format!("app {app} instead of the manifest's {written}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_that_applies_is_replaced() {
        let both = "app = 'shop' # name\n[environment.eu]\napp = 'shop-eu'\n[environment.us]\n";
        for (text, environment, expected) in [
            (both, None, both.replace("'shop'", "\"x\"")),
            (both, Some("us"), both.replace("'shop'", "\"x\"")),
            (both, Some("eu"), both.replace("'shop-eu'", "\"x\"")),
            ("[env]\napp = 'shop'", None, "app = \"x\"\n[env]\napp = 'shop'".to_owned()),
            ("app = ", None, "app = ".to_owned()),
        ] {
            let mut text = text.to_owned();
            set_app(&mut text, "x", environment);
            assert_eq!(text, expected);
        }
    }
}
