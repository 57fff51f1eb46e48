//! Lists the values that a template has generated for a project.

use super::Request;
use super::generate::Generator;
use crate::compose::Error;
use std::collections::BTreeMap;

impl Request {
    /// The generated passwords, keys and user names by variable, without hosts and the values that the user gave.
    pub fn generated_values(&self) -> Result<BTreeMap<String, String>, Error> {
        let mut generator = Generator::new(self.record.seed, self.record.created_at_ms);
        generator.kept.clone_from(&self.record.generated);
        let draft = self.draft(&mut generator).map_err(Error)?;

        let mut values = BTreeMap::new();
        for (name, value) in &draft.variables {
            let has_host = generator.hosts.iter().any(|host| value.contains(host));
            if draft.generated.contains(name) && !has_host && !self.record.variables.contains_key(name) {
                values.insert(name.clone(), value.clone());
            }
        }

        // Dokploy's format can also put a secret straight into a file or a URL.
        for (place, secret) in &generator.kept {
            let files = draft.files.iter().filter_map(|file| file.content.as_ref());
            let is_used = files.chain(draft.variables.values()).any(|text| text.contains(secret));
            if is_used && !values.values().any(|value| value.contains(secret)) {
                let name = place.trim_start_matches("variables.").trim_end_matches("#1");
                values.insert(name.to_owned(), secret.clone());
            }
        }
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(compose: &str, kept: [(&str, &str); 2]) -> Request {
        let mut request = Request::default();
        request.template.compose = compose.into();
        request.record.template = "local/shop".into();
        request.record.generated = kept.map(|(place, value)| (place.to_owned(), value.to_owned())).into();
        request
    }

    fn lines(request: &Request) -> Vec<String> {
        request.generated_values().unwrap().iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn hosts_and_given_values_are_left_out() {
        let compose = "services: { web: { image: shop, environment: \
            [SERVICE_URL_WEB_80, A=$SERVICE_PASSWORD_A, B=$SERVICE_PASSWORD_B] } }";
        let mut request =
            request(compose, [("SERVICE_PASSWORD_A", "first"), ("SERVICE_PASSWORD_B", "second")]);
        request.record.variables.insert("SERVICE_PASSWORD_B".into(), "mine".into());
        assert_eq!(lines(&request), ["SERVICE_PASSWORD_A=first"]);
    }

    #[test]
    fn a_password_that_is_only_in_a_file_is_listed() {
        let settings = "[variables]\nadmin = '${password}'\ndb = '${password}'\n[config]\nenv = ['DB=${db}']\n\
            mounts = [{ filePath = '/users', content = 'admin:${admin}' }]";
        let mut request = request(
            "services: { web: { image: shop } }",
            [("variables.admin#1", "first"), ("variables.db#1", "second")],
        );
        request.template.settings = Some(settings.into());
        assert_eq!(lines(&request), ["DB=second", "admin=first"]);
    }
}
