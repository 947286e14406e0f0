//! `kubectl explain`: the documentation of a resource or a field in an OpenAPI v3 document.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_jsonpath_core::go_format;

use crate::cli::Invocation;
use crate::resource::ApiResource;
use crate::{Error, Result};

/// A document is not trusted to be free of reference cycles.
const MAX_DEPTH: usize = 128;
/// How many values of an enum a list of fields shows.
const ENUM_LIMIT: usize = 4;

/// The depth to show below a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Its fields, with their descriptions.
    Children,
    /// The names and types of this many levels.
    Recursive(usize),
}

impl Depth {
    /// The depth that `--recursive` and `--max-depth` select.
    pub fn from_flags(flags: &Invocation<'_>) -> Result<Self> {
        let levels = usize::try_from(flags.integer("max-depth"));
        let levels = levels.map_err(|_| "--max-depth must be non-negative")?;

        if !flags.is_on("recursive") {
            Error::when(levels > 0, "--max-depth requires --recursive")?;
            return Ok(Self::Children);
        }
        Ok(Self::Recursive(if levels == 0 { MAX_DEPTH } else { levels }))
    }
}

struct Page<'a> {
    schemas: &'a Value,
    depth: Depth,
    out: String,
}

/// The text for the field at `path`, or for the resource if that is empty.
pub fn explain(
    document: &Value,
    resource: &ApiResource,
    path: &[&str],
    depth: Depth,
) -> Result<String> {
    let ApiResource { group, version, kind, plural, .. } = resource;
    let mut page = Page { schemas: &document["components"]["schemas"], depth, out: String::new() };

    let is_resource_kind = |it: &Value| {
        text(it, "/group") == group && it["version"] == *version && it["kind"] == *kind
    };
    let mut schemas = page.schemas.as_object().into_iter().flat_map(|it| it.values());
    let root = schemas
        .find(|schema| items(schema, "/x-kubernetes-group-version-kind").any(is_resource_kind));
    let mut schema = root.ok_or_else(|| {
        format!("GVR ({group}/{version}, Resource={plural}) not found in OpenAPI schema")
    })?;

    for name in path {
        let field = page.layers(schema).into_iter().find_map(|it| it["properties"].get(name));
        schema = field.ok_or_else(|| format!("field {:?} does not exist", path[path.len() - 1]))?;
    }

    if !group.is_empty() {
        page.out += &format!("GROUP:      {group}\n");
    }
    page.out += &format!("KIND:       {kind}\nVERSION:    {version}\n\n");
    if let Some(name) = path.last() {
        let values: String = enum_values(schema).map(|value| format!("\n    {value}")).collect();
        let title = if values.is_empty() { "" } else { "ENUM:" };
        page.out += &format!("FIELD: {name} <{}>\n{title}{values}\n\n", page.type_name(schema));
    }
    page.body(schema);
    Ok(page.out + "\n")
}

impl<'a> Page<'a> {
    fn resolve(&self, schema: &'a Value) -> &'a Value {
        text(schema, "/$ref")
            .rsplit('/')
            .next()
            .and_then(|name| self.schemas.get(name))
            .unwrap_or(schema)
    }

    /// A schema, and those of its `allOf`, its elements and its map values.
    fn layers(&self, schema: &'a Value) -> Vec<&'a Value> {
        let mut layers = Vec::new();
        let mut pending = vec![schema];
        while let Some(next) = pending.pop().filter(|_| layers.len() < MAX_DEPTH) {
            let next = self.resolve(next);
            let inner =
                items(next, "/allOf").chain([&next["items"], &next["additionalProperties"]]);
            pending.extend(inner.filter(|it| it.is_object()).rev());
            layers.push(next);
        }
        layers
    }

    fn body(&mut self, schema: &'a Value) {
        let texts = self.layers(schema).into_iter().map(|it| text(it, "/description"));
        let description: String =
            texts.filter(|it| !it.is_empty()).map(|it| format!("{it}\n")).collect();
        let description = if description.is_empty() { "<empty>" } else { &description };
        self.out += &format!("DESCRIPTION:\n{}\n", indent(4, &wrap(76, description)));
        self.external_docs(self.resolve(schema), 0);
        let start = self.out.len();
        self.write_fields(schema, 1, &mut Vec::new());
        if self.out.len() > start {
            self.out.insert_str(start, "FIELDS:\n");
        }
    }

    fn external_docs(&mut self, schema: &Value, margin: usize) {
        if schema["externalDocs"].is_object() {
            self.out += &format!("\n{}\n", indent(margin, "EXTERNAL DOCS:"));
            let (inner, width) = if margin == 0 { (4, 76) } else { (margin + 2, 78 - margin) };
            let url = schema["externalDocs"]["url"].as_str().map(|url| format!("URL: {url}"));
            let description =
                schema["externalDocs"]["description"].as_str().map(|it| wrap(width, it));
            for part in description.into_iter().chain(url) {
                self.out += &format!("{}\n", indent(inner, &part));
            }
        }
    }

    /// `ancestors` holds the schemas that are being listed, so that a recursive type ends.
    fn write_fields(&mut self, schema: &'a Value, level: usize, ancestors: &mut Vec<&'a Value>) {
        for layer in self.layers(schema) {
            if ancestors.iter().any(|it| core::ptr::eq(*it, layer)) || level > MAX_DEPTH {
                continue;
            }

            ancestors.push(layer);
            for (name, field) in layer["properties"].as_object().into_iter().flatten() {
                let is_required = items(layer, "/required").any(|it| it == name);
                self.write_field(
                    name,
                    if is_required { " -required-" } else { "" },
                    field,
                    2 * level,
                );
                if matches!(self.depth, Depth::Recursive(levels) if level < levels) {
                    self.write_fields(field, level + 1, ancestors);
                }
            }
            ancestors.pop();
        }
    }

    fn write_field(&mut self, name: &str, note: &str, schema: &'a Value, margin: usize) {
        self.out += &format!("{}\t<{}>{note}\n", indent(margin, name), self.type_name(schema));

        let mut values: Vec<_> = enum_values(schema).collect();
        if values.len() > ENUM_LIMIT {
            values.splice(ENUM_LIMIT.., ["....".to_string()]);
        }
        if !values.is_empty() {
            self.out += &format!("{}{}\n", indent(margin, "enum: "), values.join(", "));
        }

        if self.depth == Depth::Children {
            let description = schema["description"].as_str().filter(|it| !it.is_empty());
            let description = wrap(78 - margin, description.unwrap_or("<no description>"));
            self.out += &format!("{}\n", indent(margin + 2, &description));
            self.external_docs(schema, margin + 2);
            self.out += "\n";
        }
    }

    fn type_name(&self, schema: &'a Value) -> String {
        if schema["items"].is_object() {
            return format!("[]{}", self.type_name(&schema["items"]));
        } else if schema["additionalProperties"].is_object() {
            return format!("map[string]{}", self.type_name(&schema["additionalProperties"]));
        } else if let ([only], None) =
            (items(schema, "/allOf").as_slice(), schema.get("properties"))
        {
            return self.type_name(only);
        }
        let json_type = text(self.resolve(schema), "/type");
        let definition = text(schema, "/$ref").rsplit(['.', '/']).next().unwrap_or_default();
        match json_type {
            "" | "object" if definition.is_empty() => "Object".to_string(),
            "" | "object" => definition.to_string(),
            _ => json_type.to_string(),
        }
    }
}

fn enum_values(schema: &Value) -> impl Iterator<Item = String> {
    items(schema, "/enum")
        .map(|it| if it == "" { "\"\"".to_string() } else { go_format::display(it) })
}

fn indent(amount: usize, text: &str) -> String {
    let margin = " ".repeat(amount);
    format!("{margin}{}", text.replace('\n', &format!("\n{margin}")))
}

/// Breaks lines at spaces. Words are not split.
fn wrap(width: usize, text: &str) -> String {
    text.split('\n').map(|line| wrap_line(width, line)).collect::<Vec<_>>().join("\n")
}

fn wrap_line(width: usize, mut rest: &str) -> String {
    let is_space = |c: char| c.is_whitespace() && c != '\u{a0}';
    let mut out = String::new();
    let mut column = 0;
    while !rest.is_empty() {
        let (space, after) = rest.split_at(rest.find(|c| !is_space(c)).unwrap_or(rest.len()));
        let (word, after) = after.split_at(after.find(is_space).unwrap_or(after.len()));
        let gap = space.chars().count();
        let length = word.chars().count();

        // As upstream, at most `width - 1` characters of a word count towards the break.
        if column + gap + length.min(width - 1) <= width {
            out.extend([space, word]);
            column += gap + length;
        } else if length > 0 {
            out.extend(["\n", word]);
            column = length;
        }
        rest = after;
    }
    out
}
