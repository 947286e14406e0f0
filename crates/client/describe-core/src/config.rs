//! ConfigMaps, Secrets, ServiceAccounts and PriorityClasses.

use alloc::format;
use alloc::string::String;

use knarr_json_core::Value;

use crate::Outcome;
use crate::fields::{bytes, column, members, string};
use crate::page::{ANNOTATIONS, NAME, NAMESPACE, Page};

pub(crate) fn config_map(page: &mut Page<'_>, map: &Value) -> Outcome {
    page.header(map, &[NAME, NAMESPACE]);
    page.line("\nData\n====");
    for (key, value) in members(&map["data"]) {
        page.line(format!("{key}:\n----\n{}\n", string(value)));
    }
    page.line("\nBinaryData\n====");
    for (key, value) in members(&map["binaryData"]) {
        page.line(format!("{key}: {} bytes", bytes(value).len()));
    }
    page.line("");
    Ok(())
}

/// Shows only the sizes of values, except for the token of a ServiceAccount, as upstream does.
pub(crate) fn secret(page: &mut Page<'_>, secret: &Value) -> Outcome {
    page.header(secret, &[NAME, NAMESPACE]);
    page.lines(secret, &["\nType:\t{type}", "\nData\n===="]);
    for (key, value) in members(&secret["data"]) {
        let content = bytes(value);
        if key == "token" && secret["type"] == "kubernetes.io/service-account-token" {
            page.line(format!("{key}:\t{}", String::from_utf8_lossy(&content)));
        } else {
            page.line(format!("{key}:\t{} bytes", content.len()));
        }
    }
    Ok(())
}

pub(crate) fn service_account(page: &mut Page<'_>, account: &Value) -> Outcome {
    page.header(account, &[NAME, NAMESPACE]);
    let secrets = column(&account["imagePullSecrets"], "name");
    secrets.iter().enumerate().for_each(|(at, name)| page.mention_below(at, "Secret", name));
    page.entries("Image pull secrets", secrets);
    Ok(())
}

pub(crate) fn priority_class(page: &mut Page<'_>, class: &Value) -> Outcome {
    page.lines(
        class,
        &[
            NAME,
            "Value:\t{value|0}",
            "GlobalDefault:\t{globalDefault|false}",
            "PreemptionPolicy:\t{preemptionPolicy}",
            "Description:\t{description}",
            ANNOTATIONS,
        ],
    );
    Ok(())
}
