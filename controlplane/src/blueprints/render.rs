//! Turns the templates of a blueprint into the manifests of a site.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::io;

use minijinja::value::{Serde, ValueKind};
use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior};
use novacron_controlplane_core::State;
use novacron_controlplane_core::state::blueprint::blueprint_kinds;
use novacron_manifest::Manifest;
use novacron_protocol::blueprint::{
    BLUEPRINT_LABEL, BLUEPRINT_SITE_LABEL, BlueprintSpec, Variables,
};
use novacron_protocol::limits::{
    API_BODY_BYTES_MAX, BLUEPRINT_IMAGES_MAX, BLUEPRINT_RESOURCES_MAX,
};
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ImageId, Labels, Name};
use serde_json::{Value, json};

use crate::manifests::find_image;

/// Limit on the instructions for one file and site. Ordinary templates need a few hundred.
const FUEL: u64 = 200_000;
/// What `secret(NAME)` renders before and after the name. The value is put in after parsing, so no
/// template can move it to a field that others can read.
const SECRET_MARKS: [&str; 2] = ["__secret_", "__"];

/// The compiled templates of one revision.
#[derive(Debug)]
pub(crate) struct Templates {
    blueprint: Name,
    variables: Variables,
    environment: Environment<'static>,
    /// The files that hold manifests, as opposed to includes.
    files: Vec<String>,
}

/// What a template knows of its site.
#[derive(Debug, Clone)]
pub(crate) struct SiteValues {
    pub(crate) name: Name,
    pub(crate) labels: Labels,
    pub(crate) variables: Variables,
}

/// A manifest that has its blueprint's labels, and for a VM is pinned to its site.
#[derive(Debug)]
pub(crate) struct RenderedManifest {
    pub(crate) file: String,
    pub(crate) plural: &'static str,
    pub(crate) manifest: Manifest,
}

impl Templates {
    /// # Errors
    /// A syntax error, with its file and line.
    pub(crate) fn compile(
        blueprint: &Name,
        files: &BTreeMap<String, String>,
        variables: &Variables,
    ) -> Result<Self, String> {
        let mut environment = Environment::new();
        environment.set_debug(true);
        environment.set_fuel(Some(FUEL));
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        // Jinja's `True` and `None` are not YAML's.
        environment.set_formatter(|out, state, value| match value.kind() {
            ValueKind::Bool => Ok(write!(out, "{}", value.is_true())?),
            ValueKind::None => Ok(write!(out, "null")?),
            _ => minijinja::escape_formatter(out, state, value),
        });
        environment.add_function("secret", |name: String| match name.parse::<Name>() {
            Ok(name) => Ok(SECRET_MARKS.join(name.as_str())),
            Err(error) => Err(minijinja::Error::new(
                ErrorKind::InvalidOperation,
                format!("secret {name:?}: {error}"),
            )),
        });
        for (name, text) in files {
            // Jinja drops the last line break, which a YAML block at the end of the file needs.
            environment
                .add_template_owned(name.clone(), format!("{text}\n"))
                .map_err(|error| describe(&error))?;
        }
        let files = files.keys().filter(|name| !name.starts_with('_')).cloned().collect();
        Ok(Self { blueprint: blueprint.clone(), variables: variables.clone(), environment, files })
    }

    /// Returns the manifests of `site`, in the order in which to apply them.
    ///
    /// # Errors
    /// The message names the file, and the line if it is known.
    pub(crate) fn render(&self, site: &SiteValues) -> Result<Vec<RenderedManifest>, String> {
        let variables = BTreeMap::from_iter(self.variables.iter().chain(&site.variables));
        let context =
            json!({ "site": { "name": site.name, "labels": site.labels }, "vars": variables });
        // Only a template may ask for a secret, and not whoever can label a site.
        if context["site"].to_string().contains(SECRET_MARKS[0]) {
            return Err(format!("a label of the site contains `{}`", SECRET_MARKS[0]));
        }
        let (kinds, mut all) = (blueprint_kinds(), Vec::<RenderedManifest>::new());
        for file in &self.files {
            let mut output = LimitedText::default();
            let template = self.environment.get_template(file).map_err(|error| describe(&error))?;
            template
                .render_captured_to(Serde(&context), &mut output)
                .map_err(|error| describe(&error))?;
            let manifests =
                novacron_manifest::parse_yaml::<Manifest>(&String::from_utf8_lossy(&output.0));
            for mut manifest in
                manifests.map_err(|error| format!("{file}, as rendered: {error}"))?
            {
                let invalid =
                    |why: &str| format!("{file}: {} {}: {why}", manifest.kind, manifest.name);
                let Some(&(_, plural)) = kinds.iter().find(|kind| kind.0 == manifest.kind) else {
                    let names = Vec::from_iter(kinds.iter().map(|kind| kind.0.as_str()));
                    return Err(invalid(&format!(
                        "a blueprint can have only {}",
                        names.join(", ")
                    )));
                };
                if all.iter().any(|it| (it.plural, &it.manifest.name) == (plural, &manifest.name)) {
                    return Err(invalid("it is defined more than once"));
                } else if all.len() == BLUEPRINT_RESOURCES_MAX {
                    return Err(invalid(&format!(
                        "a site can have at most {BLUEPRINT_RESOURCES_MAX} resources"
                    )));
                }
                check_placeholders(&manifest).map_err(invalid)?;
                let pinned = (manifest.kind == "vm").then(|| with_site(&manifest, &site.name));
                if let Some(labels) = pinned.transpose().map_err(invalid)? {
                    manifest.spec.insert("host_labels".to_owned(), labels);
                }
                manifest.labels =
                    (manifest.labels.with(BLUEPRINT_LABEL, Some(self.blueprint.as_str())))
                        .with(BLUEPRINT_SITE_LABEL, Some(site.name.as_str()));
                all.push(RenderedManifest { file: file.clone(), plural, manifest });
            }
        }
        all.sort_by_key(|it| kinds.iter().position(|kind| kind.1 == it.plural));
        Ok(all)
    }
}

/// Lists the sites of `state`.
pub(crate) fn sites_of(state: &State) -> impl Iterator<Item = SiteValues> {
    state.sites().map(|site| SiteValues {
        name: site.meta.name.clone(),
        labels: site.meta.labels.clone(),
        variables: site.spec.variables.clone(),
    })
}

/// Renders the blueprint `name` for those of `sites` that it selects, and returns the images that it
/// uses. `spec` must have the texts of its files.
///
/// # Errors
/// The first mistake, with its site and file.
pub(crate) fn check(
    state: &State,
    name: &Name,
    spec: &BlueprintSpec,
    sites: impl Iterator<Item = SiteValues>,
) -> Result<BTreeSet<ImageId>, String> {
    let templates = Templates::compile(name, &spec.files, &spec.variables)?;
    let (mut images, mut owners) = (BTreeSet::new(), BTreeMap::new());
    for site in sites.filter(|site| spec.selector.selects_site(&site.name, &site.labels)) {
        let manifests =
            templates.render(&site).map_err(|error| format!("site {}: {error}", site.name))?;
        for RenderedManifest {
            file,
            plural,
            manifest: Manifest { kind, name, spec: mut fields, .. },
        } in manifests
        {
            let invalid = |why: String| format!("site {}: {file}: {kind} {name}: {why}", site.name);
            if let Some(other) = owners.insert((plural, name.clone()), site.name.clone()) {
                return Err(invalid(format!(
                    "site {other} has one too; put {{{{ site.name }}}} into its name"
                )));
            }
            if kind == "vm" {
                let find = |text: &str| {
                    find_image(state, &spec.project, text).inspect(|id| _ = images.insert(*id))
                };
                novacron_manifest::complete_vm_spec(&mut fields, &Value::Null, find)
                    .map_err(invalid)?;
                let parsed = serde_path_to_error::deserialize::<_, VmSpec>(Value::Object(fields));
                parsed.map_err(|error| invalid(error.to_string()))?;
            }
        }
    }
    match images.len() > BLUEPRINT_IMAGES_MAX {
        true => Err(format!("a blueprint can use at most {BLUEPRINT_IMAGES_MAX} images")),
        false => Ok(images),
    }
}

/// Splits `text` around its first result of `secret(NAME)`.
pub(crate) fn split_at_secret(text: &str) -> Option<(&str, Name, &str)> {
    let (before, rest) = text.split_once(SECRET_MARKS[0])?;
    let (name, after) = rest.split_once(SECRET_MARKS[1])?;
    Some((before, name.parse().ok()?, after))
}

fn check_placeholders(manifest: &Manifest) -> Result<(), &'static str> {
    let mut body = json!(manifest);
    if let Some(user_data) =
        body.pointer_mut("/spec/cloud_init/user_data").filter(|_| manifest.kind == "vm")
    {
        user_data.take();
    }
    match body.to_string().contains(SECRET_MARKS[0]) {
        true => {
            Err("`secret` works only in a VM's cloud_init.user_data, which is stored encrypted")
        }
        false => Ok(()),
    }
}

/// Returns the host labels of a VM's manifest, with that of `site`.
fn with_site(manifest: &Manifest, site: &Name) -> Result<Value, &'static str> {
    let mut labels =
        manifest.spec.get("host_labels").filter(|it| !it.is_null()).cloned().unwrap_or(json!({}));
    let map = labels.as_object_mut().ok_or("host_labels must be a map")?;
    match *map.entry(SITE_LABEL).or_insert(json!(site)) == site.as_str() {
        true => Ok(labels),
        false => Err("its host_labels name another site"),
    }
}

/// Describes the innermost cause, which for an `include` is in the included file.
fn describe(error: &minijinja::Error) -> String {
    if let Some(inner) = error.source().and_then(|it| it.downcast_ref::<minijinja::Error>()) {
        return describe(inner);
    }
    let cause = error.detail().map_or_else(|| error.kind().to_string(), str::to_owned);
    match error.name().zip(error.line()) {
        Some((file, line)) => format!("{file}, line {line}: {cause}"),
        None => error.source().map_or(cause, ToString::to_string),
    }
}

/// Output that cannot grow beyond what the API would take.
#[derive(Default)]
struct LimitedText(Vec<u8>);

impl io::Write for LimitedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > API_BODY_BYTES_MAX {
            return Err(io::Error::other("a template renders more than 1 MiB"));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::blueprint::VariableValue;

    use super::*;

    fn render(files: &[(&str, &str)]) -> Result<Value, String> {
        let files =
            files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        let variables = |value| [("on".to_owned(), VariableValue::Boolean(value))].into();
        let site = SiteValues {
            name: "oslo".parse().unwrap(),
            labels: Labels::default(),
            variables: variables(true),
        };
        let manifests = Templates::compile(&"shop".parse().unwrap(), &files, &variables(false))?
            .render(&site)?;
        Ok(manifests.iter().map(|it| json!(it.manifest)).collect())
    }

    #[test]
    fn vm_gets_its_sites_values_labels_and_hosts() {
        let vm = "kind: vm\nname: {{ site.name }}-till\nspec:\n  tpm: {{ vars.on }}\n  description: |\n    last\n";
        let expected = json!([{
            "name": "oslo-till",
            "labels": { "blueprint": "shop", "blueprint-site": "oslo" },
            "spec": { "tpm": true, "description": "last\n", "host_labels": { "site": "oslo" } },
        }]);
        assert_eq!(
            render(&[("a.j2", vm), ("b.j2", "# None\n{% if false %}x{% endif %}"), ("_c.j2", "x")]),
            Ok(expected)
        );
    }

    #[test]
    fn mistakes_name_their_file_and_line() {
        let error = |text| render(&[("a.j2", text), ("_b.j2", "\n\n{{ vars.size }}")]).unwrap_err();
        insta::assert_snapshot!([
            error("kind: vm\nname: {{ vars.nmae }}"),
            error("kind: vm\n{% if %}"),
            error("{% include '_b.j2' %}"),
            error("kind: vm\nnmae: a"),
            error("kind: user\nname: a"),
            error("kind: vm\nname: a\nspec: {description: {{ secret('pin') }} }"),
        ].join("\n"), @r"
        a.j2, line 2: `vars.nmae` is undefined
        a.j2, line 2: unexpected end of block
        _b.j2, line 3: `vars.size` is undefined
        a.j2, as rendered: unknown field `nmae`, expected one of `kind`, `name`, `labels`, `spec` at line 2, column 1
        a.j2: user a: a blueprint can have only network, security-group, pool, vm, repository, schedule
        a.j2: vm a: `secret` works only in a VM's cloud_init.user_data, which is stored encrypted
        ");
    }
}
