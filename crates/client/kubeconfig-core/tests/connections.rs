//! Replays `connections.txt`: the headers or the error that files and flags lead to.

use std::path::Path;

use knarr_kubeconfig_core::kuberc::Kuberc;
use knarr_kubeconfig_core::{
    CredentialError, Error, Host, MemoryHost, Overrides, Plugin, Sources, Stdin, resolve,
};

#[test]
fn connection_settings_match_upstream() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/connections.txt");
    knarr_test_runner::golden::check_recorded_script(&script, play);
}

fn play(script: &str) -> String {
    let mut host = MemoryHost::default();
    host.variables.insert("HOME".into(), "/work/home".into());
    host.variables.insert("PATH".into(), "/work/bin".into());

    let mut played = String::new();
    for line in script.lines().filter(|line| !line.starts_with('>')) {
        played += &format!("{line}\n");
        match line.split_once(' ').unwrap_or_default() {
            ("env", rest) => {
                let (name, value) = rest.split_once('=').unwrap();
                host.variables.insert(name.into(), value.into());
            }
            ("file", rest) => {
                let (file, text) = rest.split_once(' ').unwrap();
                host.write(file, serde_json::from_str(text).unwrap_or_else(|_| text.to_owned()));
            }
            ("$", flags) => {
                let (Ok(text) | Err(text)) = connect(&host, flags);
                for line in text.lines() {
                    played += format!("> {line}").trim_end();
                    played += "\n";
                }
            }
            _ => {}
        }
    }
    played
}

fn flag<'a>(flags: &'a str, name: &str) -> Vec<&'a str> {
    let prefix = format!("--{name}=");
    flags.split(' ').filter_map(|flag| flag.strip_prefix(&prefix)).collect()
}

fn overrides(flags: &str) -> Overrides {
    let mut overrides = Overrides { default_server: "SERVER".into(), ..Overrides::default() };
    for (name, field) in [
        ("context", &mut overrides.current_context),
        ("request-timeout", &mut overrides.timeout),
        ("cluster", &mut overrides.context.cluster),
        ("user", &mut overrides.context.user),
        ("certificate-authority", &mut overrides.cluster.certificate_authority),
        ("client-certificate", &mut overrides.user.client_certificate),
        ("token", &mut overrides.user.token),
        ("username", &mut overrides.user.username),
        ("as", &mut overrides.user.impersonate),
        ("as-uid", &mut overrides.user.impersonate_uid),
    ] {
        *field = flag(flags, name).concat();
    }

    overrides.user.impersonate_groups.extend(flag(flags, "as-group").into_iter().map(String::from));
    for (key, value) in flag(flags, "as-user-extra").iter().filter_map(|it| it.split_once('=')) {
        overrides.user.impersonate_extra.insert(key.into(), vec![value.into()]);
    }
    overrides
}

fn connect(host: &MemoryHost, flags: &str) -> Result<String, String> {
    let kuberc = Kuberc::load(host, &flag(flags, "kuberc").concat())
        .map_err(|error| format!("error occurred while applying preferences {error}"))?;
    let sources = Sources::find(host, &flag(flags, "kubeconfig").concat());
    let config = sources.load(host).and_then(|config| resolve(host, &config, &overrides(flags)));
    let config = config.map_err(as_kubectl_prints)?;

    let token = match config.auth.plugin {
        Some(mut plugin) => {
            plugin.policy = kuberc.policy;
            let prefix = "Unable to connect to the server: getting credentials";
            run(host, &plugin).map_err(|error| format!("{prefix}: {error}"))?
        }
        None => config.token,
    };

    let authorization = token.map(|token| format!("Bearer {token}")).or(config.auth.basic);
    let mut lines = Vec::from_iter(authorization.map(|value| format!("authorization: {value}")));
    for (name, value) in config.auth.impersonation.iter().flat_map(|it| it.headers()) {
        lines.push(format!("{}: {value}", name.to_lowercase()));
    }
    lines.sort();
    Ok(lines.join("\n"))
}

/// Each plugin of the script echoes one quoted word.
fn run(host: &MemoryHost, plugin: &Plugin) -> Result<Option<String>, CredentialError> {
    plugin.request(Stdin::Other)?;
    let program = host.read(&plugin.program(host)?).unwrap();
    let stdout = program.split(|byte| *byte == b'\'').nth(1).unwrap();
    Ok(plugin.response(stdout)?.token)
}

fn as_kubectl_prints(error: Error) -> String {
    match error {
        Error::MissingContext(problem) => format!("Error in configuration: {problem}"),
        Error::Invalid(problems) => match problems.as_slice() {
            [only] => format!("error: {only}"),
            several => format!("Error in configuration:\n* {}", several.join("\n* ")),
        },
        other => format!("error: {other}"),
    }
}
