//! Parses and formats the value of `cluster.nodes`, which lists the nodes that bootstrap the cluster.

use super::{DiagnosticSink, INITIAL_MEMBERS_MAX, parse_address, toml_string, toml_type_name};
use crate::InitialMember;
use std::ops::Range;
use tidelog_types::{Address, NodeId};
use toml::Spanned;
use toml::de::DeValue;

/// Parses and sorts the list of initial members. Returns `None` if anything in it is invalid.
pub(super) fn parse_initial_members(
    value: &Spanned<DeValue<'_>>,
    report: DiagnosticSink<'_>,
) -> Option<Vec<InitialMember>> {
    let Some(list) = value.get_ref().as_array() else {
        report(value.span(), "must be a list such as [{ id = 1, address = \"10.0.0.1:7101\" }]".into());
        return None;
    };
    if list.is_empty() || list.len() > INITIAL_MEMBERS_MAX {
        report(value.span(), format!("must have 1 to {INITIAL_MEMBERS_MAX} nodes, has {}", list.len()));
        return None;
    }
    let mut members: Vec<InitialMember> = Vec::new();
    let mut valid = true;
    let mut report = |span: Range<usize>, problem: String| {
        valid = false;
        report(span, problem);
    };
    for item in list {
        let Some(initial_member) = parse_initial_member(item, &mut report) else { continue };
        if members.iter().any(|member| member.id == initial_member.id) {
            report(item.span(), format!("id {} is listed twice", initial_member.id));
        }
        for (i, address) in initial_member.addresses.iter().enumerate() {
            let is_duplicate = address.port() != 0 && initial_member.addresses[..i].contains(address);
            if is_duplicate || members.iter().any(|member| member.addresses.contains(address)) {
                report(item.span(), format!("address {address} is listed twice"));
            }
            // Only the node of a single-node cluster may use any free port or a wildcard, because no peer dials it.
            if list.len() > 1 && (address.port() == 0 || address.is_wildcard()) {
                let problem = format!(
                    "{address} is not reachable by other nodes: it needs a specific host and a port other than 0"
                );
                report(item.span(), problem);
            }
        }
        members.push(initial_member);
    }
    members.sort_by_key(|member| member.id);
    valid.then_some(members)
}

fn parse_initial_member(item: &Spanned<DeValue<'_>>, report: DiagnosticSink<'_>) -> Option<InitialMember> {
    let Some(table) = item.get_ref().as_table() else {
        report(item.span(), "must be a table such as { id = 1, address = \"10.0.0.1:7101\" }".into());
        return None;
    };
    let mut id = None;
    let mut addresses = None;
    let mut valid = true;
    for (name, value) in table {
        let result = match (name.get_ref().as_ref(), value.get_ref()) {
            ("id", DeValue::Integer(number)) => match u64::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) if number > NodeId::MAX.0 => Err(format!("id must be at most {}", NodeId::MAX)),
                Ok(number) if number > 0 => {
                    id = Some(NodeId(number));
                    Ok(())
                }
                _ => Err("id must be a whole number, 1 or more".into()),
            },
            ("id", _) => Err("id must be a whole number, 1 or more".into()),
            ("address", DeValue::String(text)) => {
                parse_address(text).map(|address| addresses = Some(vec![address]))
            }
            ("addresses", DeValue::Array(list)) if !list.is_empty() => {
                let list: Result<Vec<Address>, String> = list
                    .iter()
                    .map(|address| match address.get_ref() {
                        DeValue::String(text) => parse_address(text),
                        other => Err(format!(
                            "each address must be a string such as \"10.0.0.1:7101\", not {}",
                            toml_type_name(other)
                        )),
                    })
                    .collect();
                list.map(|list| addresses = Some(list))
            }
            ("address", _) => Err("address must be a string such as \"10.0.0.1:7101\"".into()),
            ("addresses", _) => Err("addresses must be a list of strings, one for each shard".into()),
            (other, _) => {
                Err(format!("unknown key {other:?}; valid keys: id, and either address or addresses"))
            }
        };
        if let Err(problem) = result {
            valid = false;
            report(value.span(), problem);
        }
    }
    if valid && table.contains_key("address") && table.contains_key("addresses") {
        valid = false;
        report(item.span(), "has both address and addresses: set only one of them".into());
    }
    if !valid {
        return None;
    }
    let missing_key = if id.is_none() { "id" } else { "address" };
    match (id, addresses) {
        (Some(id), Some(addresses)) => Some(InitialMember { id, addresses }),
        _ => {
            report(item.span(), format!("{missing_key} is missing"));
            None
        }
    }
}

pub(super) fn format_initial_members(members: &[InitialMember]) -> String {
    let initial_members = members.iter().map(|initial_member| match initial_member.addresses.as_slice() {
        [address] => {
            format!("  {{ id = {}, address = \"{address}\" }},\n", initial_member.id)
        }
        per_shard => {
            let per_shard: Vec<String> =
                per_shard.iter().map(|address| toml_string(&address.to_string())).collect();
            format!("  {{ id = {}, addresses = [{}] }},\n", initial_member.id, per_shard.join(", "))
        }
    });
    format!("[\n{}]", initial_members.collect::<String>())
}
