//! Translates the address lists of DPVS. Also makes a virtual server deny all clients if it has an untranslated setting
//! that is not known to be harmless.

use std::collections::HashMap;
use std::rc::Rc;

use holdfast_schema::prefix::Prefix;

use super::address_range;
use super::syntax::CHECKS;
use crate::context::Context;
use crate::model::{CHECK_CAUSE, Rule, Service, UNKNOWN_CAUSE};
use crate::statement::{Statement, is_one_of};
use crate::{Error, values};

/// The keywords within a virtual server that are harmless with any value.
const HARMLESS: &str = "delay_loop delay_before_retry retry nb_get_retry nb_sock_retry connect_timeout misc_timeout \
    lb_kind lvs_method persistence_timeout persistence_engine uthreshold lthreshold inhibit_on_failure alpha omega \
    sorry_server_inhibit sorry_server_lvs_method ip_family net_mask fast_recovery tls_compliant log_all_failures \
    syn_proxy establish_timeout bps limit_proportion vip_bind_dev hash_target expire_quiescent_conn";

/// The keywords for which a later statement overrides an earlier statement in the same block.
const OVERRIDDEN: &str =
    "weight protocol lb_algo lvs_sched virtualhost path connect_ip connect_port quorum hysteresis";

/// For each kind of list: the keyword that refers to it, the keyword that defines it, and whether it is an allow list.
const LISTS: [(&str, &str, bool); 2] = [
    ("daddr_group_name", "deny_address_group", false),
    ("waddr_group_name", "allow_address_group", true),
];

/// The block that defines a list, and the list's addresses. The addresses are `None` if the list cannot be translated,
/// for example because an entry is neither an address nor a range.
type List<'s> = (&'s Statement, Option<Rc<[Prefix]>>);

/// The address lists of a file, by keyword and name.
pub struct Lists<'s>(HashMap<(&'s str, &'s str), List<'s>>);

impl<'s> Lists<'s> {
    pub fn new(context: &mut Context<'_>, statements: &'s [Statement]) -> Result<Lists<'s>, Error> {
        let mut lists = HashMap::new();
        for block in statements.iter().filter(|s| LISTS.iter().any(|list| list.1 == s.keyword())) {
            let (mut prefixes, mut is_complete) = (Vec::new(), true);
            for entry in &block.children {
                let added = entry.value(0, addresses).filter(|_| entry.len() == 1);
                is_complete &= added.is_some();
                context.spend(entry.place, added.as_ref().map_or(0, Vec::len))?;
                prefixes.extend(added.into_iter().flatten());
            }
            // Treat a list as untranslatable if its name is defined twice, because it is unknown which definition
            // applies.
            let key = (block.keyword(), block.word(1));
            let is_known = is_complete && !lists.contains_key(&key);
            lists.insert(key, (block, is_known.then(|| prefixes.into())));
        }
        Ok(Lists(lists))
    }

    /// Adds the access lists that a virtual server refers to. If a list cannot be translated, the referring statement
    /// is not marked as used.
    pub fn apply(&self, block: &Statement, service: &mut Service) {
        for (phase, (reference, keyword, admits)) in LISTS.into_iter().enumerate() {
            let list = |name| {
                self.0.get(&(keyword, name)).and_then(|(list, all)| Some((*list, all.clone()?)))
            };
            if let Some((list, prefixes)) = block.setting(reference, list) {
                list.take(1);
                service.rules.push(Rule { phase, allow: false, negated: admits, prefixes });
            }
        }
    }
}

fn addresses(text: &str) -> Option<Vec<Prefix>> {
    match text.split_once('-') {
        Some((start, end)) => Some(
            address_range(values::address(start)?, end)?.into_iter().map(Prefix::host).collect(),
        ),
        None => Some(vec![values::prefix(text)?]),
    }
}

/// Makes a service deny all clients if a statement in its block is neither fully translated nor harmless. Each such
/// statement is reported.
pub fn close_for_losses(context: &mut Context<'_>, block: &Statement, service: &mut Service) {
    let is_check = |statement: &Statement| {
        is_one_of(statement.keyword(), CHECKS) || statement.keyword() == "url"
    };
    let mut pending = vec![(block, false)];
    while let Some((statement, in_check)) = pending.pop() {
        let in_check = in_check || is_check(statement);
        if !statement.is_complete() {
            if !statement.is_handled()
                && (is_check(statement) || is_one_of(statement.keyword(), "include* @*"))
            {
                statement.cover();
            }
            service.close(
                context,
                &statement.origin(),
                if in_check { CHECK_CAUSE } else { UNKNOWN_CAUSE },
            );
        } else if !statement.is_covered() {
            let children = &statement.children;
            let last: HashMap<&str, &Statement> =
                children.iter().map(|child| (child.keyword(), child)).collect();
            let matters = |child: &&Statement| {
                let keyword = child.keyword();
                let is_overridden =
                    is_one_of(keyword, OVERRIDDEN) && !std::ptr::eq(last[keyword], *child);
                !child.children.is_empty() || !is_overridden && !is_one_of(keyword, HARMLESS)
            };
            pending.extend(children.iter().filter(matters).map(|child| (child, in_check)));
        }
    }
}
