//! Helm charts: which commands to run, with which values. The host runs them.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::context::Context;
use crate::error::{Error, Result, fail};
use crate::generators::Generator;
use crate::go;
use crate::host::Entry;
use crate::id::or;
use crate::loader::{Loader, check_size, into_text};
use crate::merge::merge;
use crate::record::{Field, Mode, decode, records};
use crate::resource::{HELM_GENERATED, Resource};
use crate::resources::Resources;
use crate::selector::compile_regex;
use crate::yaml::{Node, Source, parse, to_yaml};

records! {
    struct HelmGlobals {
        chart_home: String = "chartHome",
        config_home: String = "configHome",
    }

    struct HelmChart {
        name: String = "name",
        version: String = "version",
        repository: String = "repo",
        release_name: String = "releaseName",
        namespace: String = "namespace",
        additional_values_files: Vec<String> = "additionalValuesFiles",
        values_file: String = "valuesFile",
        values_inline: BTreeMap<String, Value> = "valuesInline",
        values_merge: String = "valuesMerge",
        include_crds: bool = "includeCRDs",
        skip_hooks: bool = "skipHooks",
        api_versions: Vec<String> = "apiVersions",
        kube_version: String = "kubeVersion",
        name_template: String = "nameTemplate",
        skip_tests: bool = "skipTests",
        debug: bool = "debug",
        devel: bool = "devel",
    }

    /// An item of `helmChartInflationGenerator`. Upstream accepts and drops the last four fields.
    struct HelmChartArgs {
        name: String = "chartName",
        version: String = "chartVersion",
        repository: String = "chartRepoUrl",
        chart_home: String = "chartHome",
        config_home: String = "helmHome",
        values_file: String = "values",
        values_inline: BTreeMap<String, Value> = "valuesLocal",
        values_merge: String = "valuesMerge",
        release_name: String = "releaseName",
        repository_name: String = "chartRepoName",
        program: String = "helmBin",
        release_namespace: String = "releaseNamespace",
        extra_arguments: Vec<String> = "extraArgs",
    }
}

impl HelmChartArgs {
    pub fn upgrade(self, globals: &mut HelmGlobals) -> HelmChart {
        globals.chart_home = or(&self.chart_home, &globals.chart_home).into();
        globals.config_home = or(&self.config_home, &globals.config_home).into();
        HelmChart {
            name: self.name,
            version: self.version,
            repository: self.repository,
            values_file: self.values_file,
            values_inline: self.values_inline,
            values_merge: self.values_merge,
            release_name: self.release_name,
            ..HelmChart::default()
        }
    }
}

impl HelmChart {
    /// The configuration of the generator for an item of `helmCharts`.
    pub fn to_config(&self, globals: &HelmGlobals, namespace: &str) -> Value {
        let chart = Self { namespace: or(&self.namespace, namespace).into(), ..self.clone() };
        let mut config = chart.encode();
        for (key, value) in globals.encode().as_object().into_iter().flatten() {
            config[key.as_str()] = value.clone();
        }
        config
    }
}

pub(crate) fn configure(cx: &Context, loader: &Loader, config: &Value) -> Result<Generator> {
    let Some(flags) = &cx.options.helm else { fail!("must specify --enable-helm") };
    let globals: HelmGlobals = decode(config, Mode::Lenient)?;
    let mut chart: HelmChart = decode(config, Mode::Lenient)?;

    chart.kube_version = or(&chart.kube_version, &flags.kube_version).into();
    chart.debug |= flags.debug;
    if chart.api_versions.is_empty() {
        chart.api_versions.clone_from(&flags.api_versions);
    }

    if chart.name.is_empty() {
        fail!("chart name cannot be empty");
    }
    // helm would read these as flags, and some of its flags run programs.
    if let Some(name) = [&chart.name, &chart.release_name].iter().find(|n| n.starts_with('-')) {
        fail!("chart name or releaseName {} cannot start with '-'", go::quote(name));
    }

    for path in &mut chart.additional_values_files {
        let values = loader.read(cx, path);
        let values = values.map_err(|e| e.prefixed("could not load additionalValuesFile"))?;
        // helm gets a copy: it would resolve the path by other rules than the load restrictor.
        *path = cx.host.write_temporary("values.yaml", &values).map_err(Error::new)?;
    }

    if !["", "merge", "override", "replace"].contains(&chart.values_merge.as_str()) {
        fail!("valuesMerge must be one of [merge override replace]");
    }
    Ok(Box::new(move |cx, loader| generate(cx, loader, &chart, &globals)))
}

fn generate(
    cx: &Context,
    loader: &Loader,
    chart: &HelmChart,
    globals: &HelmGlobals,
) -> Result<Vec<Resource>> {
    let config_home = Some(globals.config_home.as_str()).filter(|home| !home.is_empty());
    let run_helm = |arguments: Vec<String>| -> Result<String> {
        let output = cx.host.helm(&arguments, config_home).map_err(Error::new)?;
        into_text(check_size("the output of helm", output)?)
    };
    check_version(&run_helm(strings(&["version", "--short"]))?)?;

    let mut home = loader.absolute(or(&globals.chart_home, "charts"));
    if !chart.version.is_empty() && !chart.repository.is_empty() {
        home = go::join(&home, &format!("{}-{}", chart.name, chart.version));
    }
    let directory = go::join(&home, &chart.name);
    if !matches!(cx.host.resolve(&directory), Ok(Entry::Directory(_))) {
        if chart.repository.is_empty() {
            fail!("no repo specified for pull, no chart found at '{directory}'");
        }
        run_helm(pull_arguments(chart, &home))?;
    }

    let values = load_values(cx, loader, chart, &directory)?;
    let name = format!("{}-kustomize-values.yaml", go::base(&chart.name));
    let values_path = cx.host.write_temporary(&name, &values).map_err(Error::new)?;
    let output = run_helm(template_arguments(chart, &directory, &values_path))?;

    let resources = Resources::parse(&cx.openapi, &output);
    let mut resources =
        resources.map_err(|e| e.prefixed("error reading helm output"))?.into_items();
    resources.iter_mut().try_for_each(|resource| resource.annotate(HELM_GENERATED, "true"))?;
    Ok(resources)
}

fn check_version(output: &str) -> Result<()> {
    let Some(version) = compile_regex(r"[0-9]+(\.[0-9]+)+")?.find(output) else {
        fail!("cannot find version string in {output}");
    };
    if !matches!(version.as_str().split('.').next(), Some("3" | "4")) {
        fail!("this plugin requires helm V3 or V4 but got v{}", version.as_str());
    }
    Ok(())
}

/// The content of the values file. With `merge` the file wins over `valuesInline`.
fn load_values(
    cx: &Context,
    loader: &Loader,
    chart: &HelmChart,
    directory: &str,
) -> Result<Vec<u8>> {
    let default_path = go::join(directory, "values.yaml");
    let path = or(&chart.values_file, &default_path);
    if chart.values_inline.is_empty() {
        return loader.read(cx, path);
    }

    let mut values = Node::from_json(&chart.values_inline.encode(), Source::FloatYaml);
    if chart.values_merge != "replace" {
        let mut patch = parse(&loader.read_text(cx, path)?)
            .map_err(|error| error.prefixed("could not parse values file into rnode"))?;
        if !patch.is_null() {
            if chart.values_merge != "merge" {
                core::mem::swap(&mut values, &mut patch);
            }
            merge(&cx.openapi, &mut values, patch)
                .map_err(|error| error.prefixed("could not merge values"))?;
        }
    }

    Ok(to_yaml(&values.to_json()?).into_bytes())
}

fn pull_arguments(chart: &HelmChart, home: &str) -> Vec<String> {
    let HelmChart { name, repository, .. } = chart;
    let mut arguments = strings(&["pull", "--untar", "--untardir", home]);
    if repository.starts_with("oci://") {
        arguments.push(format!("{}/{name}", repository.trim_end_matches('/')));
    } else {
        arguments.extend(["--repo".into(), repository.clone(), name.clone()]);
    }
    arguments.extend(option("--version", &chart.version));
    arguments.extend(chart.devel.then(|| String::from("--devel")));
    arguments
}

fn template_arguments(chart: &HelmChart, directory: &str, values: &str) -> Vec<String> {
    let mut arguments =
        strings(&["template", or(&chart.release_name, "--generate-name"), directory]);
    arguments.extend(option("--namespace", &chart.namespace));
    arguments.extend(option("--name-template", &chart.name_template));
    arguments.extend(option("-f", values));
    arguments.extend(chart.additional_values_files.iter().flat_map(|path| option("-f", path)));
    arguments.extend(chart.api_versions.iter().flat_map(|api| option("--api-versions", api)));
    arguments.extend(option("--kube-version", &chart.kube_version));

    let switches = [
        (chart.include_crds, "--include-crds"),
        (chart.skip_tests, "--skip-tests"),
        (chart.skip_hooks, "--no-hooks"),
        (chart.debug, "--debug"),
        (chart.devel, "--devel"),
    ];
    let enabled = switches.into_iter().filter(|(is_enabled, _)| *is_enabled);
    arguments.extend(enabled.map(|(_, flag)| String::from(flag)));
    arguments
}

fn option(flag: &str, value: &str) -> Vec<String> {
    if value.is_empty() { Vec::new() } else { strings(&[flag, value]) }
}

fn strings(words: &[&str]) -> Vec<String> {
    words.iter().copied().map(String::from).collect()
}
