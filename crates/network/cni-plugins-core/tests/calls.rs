//! Calls as the reference plugins understand and refuse them: expected values are from the tests of
//! containernetworking/plugins and containernetworking/cni.

use std::net::IpAddr;

use knarr_cni_plugins_core::{
    Addresses, BridgeConfig, Call, Failure, Limits, PortVlan, Tuning, hash, is_allowed,
    static_addresses, sysctl_path,
};
use knarr_json_core::{Value, json};

const ALL: &str = "CNI_COMMAND=ADD CNI_CONTAINERID=c1 CNI_NETNS=/ns CNI_IFNAME=eth0 CNI_PATH=/bin";

fn read(variables: &str, config: &str) -> Result<Call, Failure> {
    let variable = |name: &str| {
        let mut pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).unwrap_or_default()
    };
    Call::read(variable, config.as_bytes(), "0.3.0")
}

fn call(mut config: Value) -> Call {
    (config["name"], config["cniVersion"]) = (json!("net"), json!("1.1.0"));
    read(ALL, &config.to_string()).unwrap()
}

#[test]
fn invalid_calls_fail_with_cni_spec_error_codes() {
    let net = r#"{"cniVersion": "1.0.0", "name": "net"}"#;
    let replaced = |from: &str, to: &str| ALL.replace(from, to);
    let table = [
        (
            "CNI_COMMAND=ADD".to_owned(),
            net,
            4,
            "required env variables [CNI_CONTAINERID,CNI_NETNS,",
        ),
        (
            "CNI_COMMAND=DEL CNI_PATH=/bin".to_owned(),
            net,
            4,
            "[CNI_CONTAINERID,CNI_IFNAME] missing",
        ),
        ("x=y".to_owned(), net, 4, "required env variables [CNI_COMMAND] missing"),
        (replaced("ADD", "JUMP"), net, 4, "unknown CNI_COMMAND: JUMP"),
        (replaced("=c1", "=../c1"), net, 4, "invalid characters in containerID"),
        (replaced("eth0", "1234567890123456"), net, 4, "interface name is too long"),
        (replaced("eth0", "eth0/a"), net, 4, "interface name contains / or :"),
        (ALL.to_owned(), "{", 6, "error unmarshall network config"),
        (ALL.to_owned(), "{}", 7, "missing network name"),
        (ALL.to_owned(), r#"{"name": "../net"}"#, 7, "invalid characters found in network name"),
        (ALL.to_owned(), r#"{"name": "net"}"#, 1, "incompatible CNI versions"),
        (ALL.to_owned(), r#"{"name": "net", "cniVersion": "9.0.0"}"#, 1, "incompatible"),
        (replaced("ADD", "GC"), net, 1, "config version does not allow GC"),
        (replaced("ADD", "STATUS"), net, 1, "config version does not allow STATUS"),
        (replaced("ADD", "CHECK"), &net.replace("1.0.0", "0.3.1"), 1, "does not allow CHECK"),
    ];

    for (variables, config, code, message) in table {
        let failure = read(&variables, config).unwrap_err();
        assert!(
            failure.code == code && failure.msg.contains(message),
            "{variables} {config}: {failure}"
        );
    }
    assert!(read(ALL, net).is_ok());
    assert!(read("CNI_COMMAND=VERSION", "").is_ok());
}

#[test]
fn ipam_allocates_round_robin_after_the_last_address() {
    // Each case has ranges, used addresses, the last allocated one, and the expected next one.
    let table = [
        ("10.0.0.0/29", "", "", "10.0.0.2"),
        ("2001:db8:1::/64", "", "", "2001:db8:1::2"),
        ("10.0.0.0/30", "", "", "10.0.0.2"),
        ("10.0.0.0/29", "10.0.0.2", "", "10.0.0.3"),
        ("10.0.0.0/29", "", "10.0.0.5", "10.0.0.6"),
        ("10.0.0.0/29", "10.0.0.4 10.0.0.5", "10.0.0.3", "10.0.0.6"),
        ("10.0.0.0/29", "10.0.0.6", "10.0.0.5", "10.0.0.2"),
        ("10.0.0.0/29", "10.0.0.2", "10.0.0.128", "10.0.0.3"),
        ("10.0.0.0/29", "10.0.0.2 10.0.0.4 10.0.0.5 10.0.0.6", "10.0.0.3", "10.0.0.3"),
        ("10.0.0.0/30 10.0.1.0/30", "", "10.0.0.2", "10.0.1.2"),
        ("10.0.0.0/30 10.0.1.0/30 10.0.2.0/30", "", "10.0.2.2", "10.0.0.2"),
        ("10.0.0.0/30 10.0.1.0/30", "10.0.0.2 10.0.1.2", "", "none"),
    ];

    for (subnets, used, last, next) in table {
        let ranges: Vec<_> = subnets.split(' ').map(|subnet| json!({"subnet": subnet})).collect();
        let from = Addresses::read(&call(json!({"ipam": {"ranges": [ranges]}}))).unwrap();
        let last: Option<IpAddr> = last.parse().ok();
        let mut offers = from.offers(0, last).map(|offer| offer.address.address.to_string());
        let found = offers.find(|ip| used.split(' ').all(|used| used != ip));
        assert_eq!(found.as_deref().unwrap_or("none"), next, "{subnets} {used} {last:?}");
    }
}

#[test]
fn invalid_ipam_ranges_are_rejected() {
    let table = [
        (json!({"subnet": "192.0.2.0/31"}), "Network 192.0.2.0/31 too small to allocate from"),
        (json!({"subnet": "192.0.2.12/24"}), "the network address is 192.0.2.0"),
        (
            json!({"subnet": "192.0.2.0/24", "rangeStart": "192.0.3.0"}),
            "RangeStart 192.0.3.0 not in",
        ),
        (json!({"subnet": "192.0.2.0/24", "rangeEnd": "192.0.4.0"}), "RangeEnd 192.0.4.0 not in"),
        (
            json!({"ranges": [[{"subnet": "10.1.0.0/16"}], [{"subnet": "10.1.2.0/24"}]]}),
            "0 overlaps with 1",
        ),
        (
            json!({"ranges": [[{"subnet": "10.1.0.0/16"}, {"subnet": "fd00::/64"}]]}),
            "mixed address",
        ),
        (json!({}), "no IP ranges specified"),
    ];

    for (ipam, message) in table {
        let failure = Addresses::read(&call(json!({"ipam": ipam}))).unwrap_err();
        assert!(failure.code == 999 && failure.msg.contains(message), "{failure}");
    }
}

#[test]
fn ipam_honours_requested_addresses() {
    let ipam = json!({"subnet": "10.1.2.0/24"});
    let wanted = |more: Value, args: &str| {
        let mut config = more;
        config["ipam"] = ipam.clone();
        let call = Call { args: args.into(), ..call(config) };
        let mut from = Addresses::read(&call)?;
        Ok::<_, Failure>(from.take_requested(0)?.map(|offer| offer.address.to_string()))
    };
    let found = |address: &str| Ok(Some(address.to_owned()));

    assert_eq!(wanted(json!({}), "IP=10.1.2.9"), found("10.1.2.9/24"));
    assert_eq!(wanted(json!({"args": {"cni": {"ips": ["10.1.2.8"]}}}), ""), found("10.1.2.8/24"));
    assert_eq!(
        wanted(json!({"runtimeConfig": {"ips": ["10.1.2.7/24"]}}), ""),
        found("10.1.2.7/24")
    );
    assert_eq!(wanted(json!({}), "IP=10.9.9.9"), Ok(None));
    assert!(wanted(json!({}), "IP=10.1.2.1").unwrap_err().msg.contains("is subnet's gateway"));
    assert!(wanted(json!({}), "FOO=1").unwrap_err().msg.contains("unknown args"));
    assert_eq!(wanted(json!({}), "FOO=1;IgnoreUnknown=1"), Ok(None));

    let ipam = json!({"type": "static", "addresses": [{"address": "10.1.2.3/24"}]});
    let with_gateway = Call { args: "GATEWAY=10.1.2.1".into(), ..call(json!({"ipam": ipam})) };
    let result = static_addresses(&with_gateway).unwrap().encode("0.4.0");
    let ip = json!({"version": "4", "address": "10.1.2.3/24", "gateway": "10.1.2.1"});
    assert_eq!(result, json!({"cniVersion": "0.4.0", "ips": [ip], "dns": {}}));
}

#[test]
fn unsupported_bridge_and_bandwidth_options_are_rejected() {
    let backend = json!({"ipMasqBackend": "nftables"});
    let failure = BridgeConfig::read(&call(backend)).unwrap_err();
    assert_eq!(failure.code, Failure::UNSUPPORTED, "{failure}");
    let both = json!({"hairpinMode": true, "promiscMode": true});
    assert_eq!(BridgeConfig::read(&call(both)).unwrap_err().code, 999);
    let rate = call(json!({"ingressRate": 8}));
    assert_eq!(Limits::read(&rate).unwrap_err().msg, "if rate is set, burst must also be set");
}

/// The expected values follow the reference plugin's source; Debian's build predates trunks.
#[test]
fn bridge_vlan_and_trunk_options_are_parsed_and_validated() {
    use PortVlan::{Native, Tagged};
    let vlans = |config: Value| BridgeConfig::read(&call(config)).map(|config| config.vlans());
    let items = json!([{"minID": 101, "maxID": 103}, {"id": 102}, {"id": 7}]);
    let trunk = [7, 101, 102, 103].map(Tagged);

    assert_eq!(vlans(json!({})), Ok(Vec::new()));
    assert_eq!(vlans(json!({"vlan": 5})), Ok([Native(5)].into()));
    let both = [&[Native(5)], &trunk[..]].concat();
    assert_eq!(vlans(json!({"vlan": 5, "vlanTrunk": items})), Ok(both));
    assert_eq!(vlans(json!({"vlanTrunk": items})), Ok([&trunk[..], &[Native(1)]].concat()));

    for (config, message) in [
        (json!({"vlan": 4095}), "invalid VLAN ID 4095"),
        (json!({"vlanTrunk": [{"id": 0}]}), "incorrect trunk id parameter"),
        (json!({"vlanTrunk": [{"minID": 2, "maxID": 5000}]}), "incorrect trunk maxID parameter"),
        (json!({"vlanTrunk": [{"minID": 3, "maxID": 2}]}), "minID is greater than maxID"),
        (json!({"vlanTrunk": [{"minID": 3}]}), "maxID is missing"),
    ] {
        let failure = vlans(config).unwrap_err();
        assert!(failure.msg.contains(message), "{failure}");
    }
}

#[test]
fn tuning_allows_only_network_sysctls() {
    let path = |key: &str| sysctl_path(key, "eth0").ok();
    let known = "/proc/sys/net/ipv4/conf/eth0/arp_filter";
    assert_eq!(path("net.ipv4.conf.IFNAME.arp_filter").as_deref(), Some(known));
    for key in ["kernel.core_pattern", "net/../kernel/core_pattern", "net..kernel", "/net/x", "net"]
    {
        assert_eq!(path(key), None, "{key}");
    }
    assert_eq!(is_allowed("^net.ipv4.*$\n\n", "net.ipv4.ip_forward"), Ok(true));
    assert_eq!(is_allowed("^net.ipv4.*$\n\n", "net.ipv6.x"), Ok(false));
    let tuning = json!({"mac": "c2:00:00:00:00:01", "args": {"cni": {"mac": "c2:00:00:00:00:02"}}});
    let wanted = Tuning::read(&call(tuning)).unwrap().wanted;
    assert_eq!(wanted.mac.as_deref(), Some("c2:00:00:00:00:02"));
}

#[test]
fn chain_names_match_upstream() {
    // pkg/utils/utils_test.go
    assert_eq!(hash(28, "CNI-", "test1234"), "CNI-2bbe0c48b91a7d1b8a6753a8");
    assert_eq!(hash(10, "", "test1234"), "2bbe0c48b9");
}
