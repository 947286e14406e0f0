//! Compares the command table with upstream's flags, and tests properties of the parser.

use knarr_kubeconfig_core::{Config, MemoryHost, PluginPolicy, resolve};
use knarr_kubectl_core::cli::{Action, FlagType, FlagValue, Invocation, Lookup, Table, dispatch};
use knarr_random_core::Random;
use knarr_test_runner::seeds;

/// The changes of kubectl 1.37 to `flags.txt`: the command, the old text and the new.
const CHANGED_FLAGS: [(&str, &str, &str); 2] =
    [("explain", " o,output=", " max-depth=0 o,output="), ("run", " f,filename=[]", "")];

fn action<'t>(table: &'t Table, args: &[&str]) -> knarr_kubectl_core::Result<Action<'t>> {
    let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
    dispatch(table, &MemoryHost::default(), &args, &mut Vec::new())
}

pub fn invocation<'t>(table: &'t Table, args: &[&str]) -> Invocation<'t> {
    let Ok(Action::Run(invocation)) = action(table, args) else { panic!("{args:?}") };
    invocation
}

#[test]
fn help_lists_upstream_commands_flags_and_defaults() {
    let table = Table::new(&MemoryHost::default());
    let commands = include_str!("flags.txt").lines().skip(1);
    // The root, `options` and `help`.
    assert_eq!(commands.clone().count() + 3, table.commands().len());
    for (command, expected) in commands.filter_map(|line| line.split_once(':')) {
        let args: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let Ok(Action::Help(text)) = action(&table, &args) else { panic!("{command}") };
        let shared = text.lines().take_while(|line| !line.starts_with("Options of knarr"));
        let flags = shared.filter_map(|line| line.strip_prefix("    -")?.strip_suffix(':'));
        let shown = |flag: &str| format!(" {}", flag.trim_start_matches('-').replace(", --", ","));

        let expected = match CHANGED_FLAGS.iter().find(|change| change.0 == command) {
            Some(&(_, old, new)) => expected.replace(old, new),
            None => expected.to_owned(),
        };
        assert_eq!(flags.map(shown).collect::<String>(), expected, "{command}");
    }
}

#[test]
fn command_flag_shadows_the_global_flag() {
    let table = Table::new(&MemoryHost::default());
    let flags = invocation(&table, &["config", "set-context", "a", "--user=u", "--as=ada"]);
    let overrides = flags.overrides(&MemoryHost::default()).unwrap();
    assert_eq!((&*overrides.context.user, &*overrides.user.impersonate), ("", "ada"));
    assert_eq!(flags.plugin_policy, PluginPolicy::AllowAll);
}

#[test]
fn recorded_change_cause_redacts_credentials() {
    let table = Table::new(&MemoryHost::default());
    let flags = invocation(&table, &["label", "pod/a", "k=v", "--record", "--token", "t"]);
    assert_eq!(flags.change_cause(), "kubectl label pod/a k=v --record=true --token=CLASSIFIED");

    let flags = invocation(&table, &["label", "pod/a", "k=v", "--proxy-url", "http://ada:pw@a"]);
    assert_eq!(flags.change_cause(), "kubectl label pod/a k=v --proxy-url=CLASSIFIED");
}

#[test]
fn proxy_url_flag_sets_the_proxy_of_the_connection() {
    let host = MemoryHost::default();
    let table = Table::new(&host);
    let flags = invocation(&table, &["get", "pods", "-s", "https://a", "--proxy-url", "http://b"]);

    let config = resolve(&host, &Config::default(), &flags.overrides(&host).unwrap()).unwrap();

    assert_eq!(config.transport.proxy_url.as_deref(), Some("http://b"));
}

#[test]
fn completion_looks_up_object_names() {
    let table = Table::new(&MemoryHost::default());
    let Ok(Action::Complete(mut it)) = action(&table, &["__complete", "get", "po/a", "po/"]) else {
        panic!("no completion")
    };
    assert_eq!(it.lookup, Some(Lookup::Names("po".into())));
    it.add(["a", "b"]);
    assert_eq!(it.render(), "po/b\n:4\n");
}

#[test]
fn completion_formats_the_results_of_a_lookup() {
    let table = Table::new(&MemoryHost::default());
    for (line, lookup, found, expected) in [
        ("get po,dep", Lookup::Types, "deployments.apps", "po,deployments.apps\n:4\n"),
        ("get po/a ser", Lookup::Types, "services", "services/\n:6\n"),
        ("logs de", Lookup::Names("pod".into()), "web", "deployments/\n:6\n"),
        ("logs de", Lookup::Names("pod".into()), "dex", "dex\ndeployments/\n:4\n"),
        ("port-forward svc/a ", Lookup::Ports("svc/a".into()), "80", "80:80\n:4\n"),
        ("port-forward a 9000:", Lookup::Ports("a".into()), "80", "9000:80\n:4\n"),
        ("cp ", Lookup::CopySources, "web:", "web:\n./\n/\n:2\n"),
        ("cp a/w", Lookup::PodsIn("a".into()), "web", "a/web:\n:2\n"),
    ] {
        let args = Vec::from_iter(["__complete"].into_iter().chain(line.split(' ')));
        let Ok(Action::Complete(mut completion)) = action(&table, &args) else { panic!("{line}") };
        assert_eq!(completion.lookup, Some(lookup));
        completion.add([found]);
        assert_eq!(completion.render(), expected, "{line}");
    }
}

#[test]
fn flag_spelling_and_position_do_not_change_parsing() {
    let table = Table::new(&MemoryHost::default());
    seeds::for_each(200, |seed| {
        let mut random = Random(seed);
        let value = random.pick(&["a", "get", "-x", "a=b", "é"]);
        let joined = [format!("--namespace={value}"), format!("-n={value}"), format!("-n{value}")];
        let spellings = [vec!["--namespace", value], vec!["-n", value]];
        let spellings =
            Vec::from_iter(spellings.into_iter().chain(joined.iter().map(|it| vec![&**it])));

        let mut args = vec!["rollout", "status", "deploy", "web"];
        let position = random.index(args.len() + 1);
        args.splice(position..position, spellings[random.index(spellings.len())].clone());

        let flags = invocation(&table, &args);
        assert_eq!((flags.command.path, flags.text("namespace")), ("rollout status", value));
        assert_eq!(flags.args, ["deploy", "web"]);
    });
}

#[test]
fn quoted_list_elements_round_trip() {
    seeds::for_each(500, |seed| {
        let mut random = Random(seed);
        let fields: Vec<String> =
            (0..3).map(|_| random.sample(&["a", ",", "\"", "\"", " ", "é"]).concat()).collect();
        let quoted: Vec<_> =
            fields.iter().map(|it| format!("\"{}\"", it.replace('"', "\"\""))).collect();
        assert_eq!(FlagType::List.parse(&quoted.join(",")), Ok(FlagValue::List(fields)));
    });
}

#[test]
fn arbitrary_command_lines_do_not_panic() {
    let table = Table::new(&MemoryHost::default());
    let pieces =
        ["", "-", "--", "=", "\"", ",", "é", "0x", "_", "1", "L", "v", "timeout", "/", "n"];

    seeds::for_each(1000, |seed| {
        let mut random = Random(seed);
        let mut args =
            vec![random.pick(&["get", "delete", "__complete", "help", "-", ""]).to_owned()];
        for _ in 0..random.index(4) {
            args.push((0..random.index(5)).map(|_| random.pick(&pieces)).collect());
        }

        let _ = action(&table, &args.iter().map(String::as_str).collect::<Vec<_>>());
        for kind in [FlagType::Int, FlagType::Duration, FlagType::List, FlagType::Map] {
            let _ = kind.parse(&args[1..].concat());
        }
    });
}
