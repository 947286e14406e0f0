//! User impersonation: the headers `Impersonate-User`, `-Group`, `-Uid`, `-Extra-…`.
//!
//! Several modes can authorize it (KEP-5284). Constrained modes grant the identity with the verb
//! `impersonate:MODE` and the actions with `impersonate-on:MODE:VERB`; the legacy verb
//! `impersonate` grants both. The first mode that allows wins. If none does, the first mode's error
//! is returned.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Status, names};
use knarr_apiserver_context_core::rbac::Attributes;
use knarr_apiserver_context_core::{Context, User, authz};
use knarr_gostd_core::percent;

use crate::audit;

const GROUP: &str = "authentication.k8s.io";
const EXTRA: &str = "impersonate-extra-";
const NODE: &str = "authentication.kubernetes.io/node-name";
const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";
/// From this many groups or extra values on, constrained modes check the wildcard permission first.
const MANY: usize = 4;

/// An impersonation mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// A service account acts as the node that its Pod runs on.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    /// Any user other than a node or service account.
    UserInfo,
    /// The unconstrained `impersonate` verb.
    Legacy,
}

const MODES: [Mode; 5] =
    [Mode::AssociatedNode, Mode::ArbitraryNode, Mode::ServiceAccount, Mode::UserInfo, Mode::Legacy];

/// The user in a request's impersonation headers; `None` if there are none.
fn requested_user(headers: &[(String, String)]) -> Result<Option<User>, Status> {
    let mut user = User::default();
    for (name, value) in headers {
        match name.as_str() {
            "impersonate-user" if user.name.is_empty() => user.name.clone_from(value),
            "impersonate-uid" if user.uid.is_empty() => user.uid.clone_from(value),
            "impersonate-group" => user.groups.push(value.clone()),
            name => {
                let Some(key) = name.strip_prefix(EXTRA) else { continue };
                let key = percent::decode(key).into_owned();
                user.extra.entry(key).or_default().push(value.clone());
            }
        }
    }

    if !user.name.is_empty() {
        return Ok(Some(user));
    }
    if user == User::default() {
        return Ok(None);
    }
    let text = format!("requested {} without impersonating a user name", in_go(&user));
    Err(Status::bad_request(text))
}

/// Formats a user as Go prints the struct, for upstream's error message.
fn in_go(user: &User) -> String {
    let groups = if user.groups.is_empty() {
        "[]string(nil)".to_owned()
    } else {
        go_string_slice(&user.groups)
    };
    let extra = go_extra_map(&user.extra);

    format!("&user.DefaultInfo{{Name:\"\", UID:{:?}, Groups:{groups}, Extra:{extra}}}", user.uid)
}

fn go_string_slice(strings: &[String]) -> String {
    let quoted: Vec<String> = strings.iter().map(|string| format!("{string:?}")).collect();
    format!("[]string{{{}}}", quoted.join(", "))
}

fn go_extra_map(extra: &BTreeMap<String, Vec<String>>) -> String {
    if extra.is_empty() {
        return "map[string][]string(nil)".to_owned();
    }

    let entries: Vec<String> =
        extra.iter().map(|(key, values)| format!("{key:?}:{}", go_string_slice(values))).collect();
    format!("map[string][]string{{{}}}", entries.join(", "))
}

/// Checks impersonation, and returns the impersonated user.
pub(crate) fn impersonate(
    ctx: &Context,
    requestor: &User,
    headers: &[(String, String)],
    request: &Attributes,
) -> Result<Option<User>, Status> {
    let Some(wanted) = requested_user(headers)? else { return Ok(None) };

    let mut first_refusal = None;
    for mode in MODES.into_iter().filter(|mode| mode.applies_to(&wanted, requestor)) {
        let check = Check { ctx, requestor, mode };
        match check.on_request(request).and_then(|()| check.check_user(&wanted)) {
            Ok(user) => {
                audit::impersonated(ctx, &user, &check.attributes("", "").verb);
                return Ok(Some(user));
            }
            Err(status) => first_refusal = first_refusal.or(Some(status)),
        }
    }
    Err(first_refusal.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
}

fn service_account(name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let valid = names::dns1123_label(namespace).is_ok() && names::dns1123_subdomain(name).is_ok();
    valid.then_some((namespace, name))
}

fn node(name: &str) -> Option<&str> {
    let node = name.strip_prefix("system:node:")?;
    names::dns1123_subdomain(node).is_ok().then_some(node)
}

impl Mode {
    fn word(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode => "arbitrary-node",
            Self::ServiceAccount => "serviceaccount",
            Self::UserInfo => "user-info",
            Self::Legacy => "",
        }
    }

    /// Whether this mode applies to the user to impersonate.
    fn applies_to(self, wanted: &User, requestor: &User) -> bool {
        let User { name, uid, groups, extra } = wanted;
        let has_only_name = uid.is_empty() && groups.is_empty() && extra.is_empty();
        let own_node = requestor.extra.get(NODE).and_then(|nodes| match &nodes[..] {
            [node] => Some(node.as_str()),
            _ => None,
        });

        match self {
            Self::AssociatedNode => {
                has_only_name
                    && service_account(&requestor.name).is_some()
                    && node(name).is_some_and(|node| own_node == Some(node))
            }
            Self::ArbitraryNode => has_only_name && node(name).is_some(),
            Self::ServiceAccount => has_only_name && service_account(name).is_some(),
            Self::UserInfo => node(name).is_none() && service_account(name).is_none(),
            Self::Legacy => true,
        }
    }
}

/// The authorization checks of one impersonation mode for one requestor.
struct Check<'a> {
    ctx: &'a Context,
    requestor: &'a User,
    mode: Mode,
}

impl Check<'_> {
    fn constrained(&self) -> bool {
        self.mode != Mode::Legacy
    }

    fn allowed(&self, wanted: &Attributes) -> Result<(), Status> {
        authz::check(self.ctx, self.requestor, wanted)
    }

    /// Checks that the requestor may make this request while impersonating.
    fn on_request(&self, request: &Attributes) -> Result<(), Status> {
        if !self.constrained() {
            return Ok(());
        }
        let verb = format!("impersonate-on:{}:{}", self.mode.word(), request.verb);
        self.allowed(&Attributes { verb, ..request.clone() })
    }

    fn attributes(&self, resource: &str, name: &str) -> Attributes {
        let old = !self.constrained() && ["users", "groups", "serviceaccounts"].contains(&resource);
        Attributes {
            verb: match self.mode {
                Mode::Legacy => "impersonate".to_owned(),
                mode => format!("impersonate:{}", mode.word()),
            },
            group: if old { String::new() } else { GROUP.to_owned() },
            resource: resource.to_owned(),
            name: name.to_owned(),
            ..Attributes::default()
        }
    }

    /// Checks each attribute of the wanted user, and returns that user.
    fn check_user(&self, wanted: &User) -> Result<User, Status> {
        let mut user = wanted.clone();
        self.check_name(&mut user)?;
        if !wanted.uid.is_empty() {
            self.allowed(&self.attributes("uids", &wanted.uid))?;
        }
        self.check_groups(&wanted.groups)?;
        self.check_extra(&wanted.extra)?;

        let group = match user.name.as_str() {
            "system:anonymous" => UNAUTHENTICATED,
            _ if user.in_group(UNAUTHENTICATED) => UNAUTHENTICATED,
            _ => AUTHENTICATED,
        };
        if !user.in_group(group) {
            user.groups.push(group.to_owned());
        }
        Ok(user)
    }

    /// Checks the name. Nodes and service accounts get their own groups.
    fn check_name(&self, user: &mut User) -> Result<(), Status> {
        let mut request = self.attributes("users", &user.name);
        if self.constrained()
            && let Some(node) = node(&user.name)
        {
            let is_associated = self.mode == Mode::AssociatedNode;
            request = self.attributes("nodes", if is_associated { "*" } else { node });
            user.groups = ["system:nodes".to_owned()].into();
        } else if let Some((namespace, name)) = service_account(&user.name) {
            request = self.attributes("serviceaccounts", name);
            request.namespace = namespace.to_owned();
            if user.groups.is_empty() {
                let namespace_group = format!("system:serviceaccounts:{namespace}");
                user.groups = ["system:serviceaccounts".to_owned(), namespace_group].into();
            }
        }

        self.allowed(&request)
    }

    fn check_groups(&self, groups: &[String]) -> Result<(), Status> {
        if self.constrained() {
            let refuse = |name: &str, reason: &str| {
                Err(self.attributes("groups", name).forbidden(self.requestor, reason))
            };
            if groups.iter().any(String::is_empty) {
                return refuse("", "impersonating the empty string group is not allowed");
            }
            if groups.iter().any(|group| group == "system:masters") {
                let reason = "impersonating the system:masters group is not allowed";
                return refuse("system:masters", reason);
            }

            // One wildcard check can replace many single ones.
            let any_group = self.attributes("groups", "*");
            if groups.len() >= MANY && self.allowed(&any_group).is_ok() {
                return Ok(());
            }
        }

        groups.iter().try_for_each(|group| self.allowed(&self.attributes("groups", group)))
    }

    fn check_extra(&self, extra: &BTreeMap<String, Vec<String>>) -> Result<(), Status> {
        let check_value = |key: &str, value: &str| {
            self.allowed(&self.attributes(&format!("userextras/{key}"), value))
        };

        if self.constrained() {
            if let Some(reason) = extra.iter().find_map(|(key, values)| extra_fault(key, values)) {
                return Err(self.attributes("userextras", "").forbidden(self.requestor, &reason));
            }
            // One wildcard check can replace many single ones.
            let has_many = extra.values().map(Vec::len).sum::<usize>() >= MANY;
            if has_many && check_value("*", "*").is_ok() {
                return Ok(());
            }
        }

        for (key, values) in extra {
            for value in values {
                check_value(key, value)?;
            }
        }
        Ok(())
    }
}

/// Validates an extra for the constrained modes.
fn extra_fault(key: &str, values: &[String]) -> Option<String> {
    if key.is_empty() {
        return Some("impersonating the empty string key in extra is not allowed".to_owned());
    }

    let invalid = |value: &str, detail: &str| {
        Some(format!(
            "impersonating an invalid key in extra is not allowed: extra.key: Invalid value: \
             {value:?}: {detail}"
        ))
    };
    let parts = key.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty());
    let Some((domain, _)) = parts else {
        return invalid(key, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    if let Err(detail) = names::dns1123_subdomain(domain) {
        return invalid(domain, &detail);
    }

    if key.chars().any(char::is_uppercase) {
        let detail = "impersonating a non-lowercase key in extra is not allowed";
        return Some(format!("{detail}: {key:?}"));
    }
    let has_empty_value = values.iter().any(String::is_empty);
    has_empty_value
        .then(|| "impersonating the empty string value in extra is not allowed".to_owned())
}
