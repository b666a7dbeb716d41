//! Parses a shell script of `ipvsadm` commands. Also lists the other commands that the importer can safely ignore.

use std::collections::HashSet;

use crate::context::{Context, Explanation, Source};
use crate::statement::{Place, Statement, is_one_of};
use crate::text::continued_lines;
use crate::values::{Variables, split_words};
use crate::{Class, Error};

const NO_EFFECT: &str = "does not change the rules";

const BLOCKS: &str = "if for while until case";

/// The commands that cannot affect which clients reach which servers.
const HARMLESS: &[Explanation] = &[
    ("--start-daemon --stop-daemon", Class::NotNeeded, "directors always share their sessions"),
    ("-L* -l* --list -S* --save -Z --zero", Class::NotNeeded, NO_EFFECT),
    ("ip ifconfig route sysctl arping modprobe", Class::Network, "see docs/how-to/import.md#ipvs"),
    (
        "echo printf logger exit return set sleep touch rm mkdir cat grep [ [[ test true : then else elif fi do done \
         esac { } $0",
        Class::NotNeeded,
        NO_EFFECT,
    ),
];

/// A firewall command can be ignored if it contains only these words. None of them rejects packets or matches on their
/// source.
const FIREWALL_WORDS: &str = "-t -A -I -D -F -X -Z -L -n -v -w -P -p -d -m -j -o --dport --dports --set-mark \
    --set-xmark --to-source --table --append --protocol --destination --destination-port --jump mangle nat raw filter \
    PREROUTING INPUT FORWARD OUTPUT POSTROUTING tcp udp multiport ACCEPT MARK MASQUERADE SNAT NOTRACK";

/// Adds an explanatory note for each command that can safely be ignored. Any other untranslated command may restrict
/// access, so the caller then makes all services refuse clients.
pub fn explain_harmless(context: &mut Context<'_>, commands: &[Statement]) {
    // Calls of the script's own functions are harmless, because the commands in their bodies are examined like all
    // other commands.
    let functions: HashSet<&str> = commands
        .iter()
        .filter_map(|head| match head.keyword() {
            "function" => Some(head.word(1).trim_end_matches("()")),
            name => name.strip_suffix("()").or((head.word(1) == "()").then_some(name)),
        })
        .collect();
    for command in commands.iter().filter(|command| !command.is_handled()) {
        // Skip any `case` label, function header or shell keyword that precedes the command on the same line.
        let is_prefix =
            |word: &&str| word.ends_with(')') || is_one_of(word, "then else do { function");
        let mut words = command.words_from(0).skip_while(is_prefix);
        let program = words.next().map_or(":", |path| path.rsplit('/').next().unwrap_or(path));
        let is_nat = command.words_from(0).any(|word| word == "POSTROUTING");
        let is_plain = |word: &str| {
            is_one_of(word, FIREWALL_WORDS)
                || word.starts_with(|c: char| c.is_ascii_digit())
                || word.contains(':')
        };
        let is_library = is_one_of(program, ". source") && command.word(1).ends_with("/functions");
        if let Some((_, class, reason)) = HARMLESS.iter().find(|entry| is_one_of(program, entry.0))
        {
            // A command with a pipe does not count as harmless, because it could feed a command such as `ipvsadm -R`.
            if !command.words_from(0).any(|word| word.starts_with('|')) {
                context.explain(command, *class, reason);
            }
        } else if is_library || functions.contains(program) {
            context.explain(command, Class::NotNeeded, NO_EFFECT);
        } else if is_one_of(program, "iptables ip6tables")
            && words.all(|word| is_plain(word) || is_nat && word == "-s")
        {
            context.explain(
                command,
                Class::LeftOut,
                "firewall rules are not read; for marks, pass `--fwmark`",
            );
        }
    }
}

/// An open `if`, loop or `case`.
struct Block {
    /// The index of the block's first statement.
    head: usize,
    /// Whether the current branch adds or edits a service or a server.
    adds: bool,
    /// The number of earlier branches of a `case` that add or edit a service or a server.
    adding_branches: usize,
}

/// Whether a word of a script starts ipvsadm.
pub fn is_command(word: &str) -> bool {
    word.rsplit('/').next() == Some("ipvsadm")
}

/// Returns one statement for each command, without the word `ipvsadm`. A conditional or loop that controls the adding
/// of servers is not marked as used, so the importer reports it as a lost setting.
pub fn parse(context: &mut Context<'_>, source: &Source) -> Result<Vec<Statement>, Error> {
    let (mut statements, mut variables) = (Vec::new(), Variables::default());
    let mut blocks: Vec<Block> = Vec::new();
    for (line, text) in continued_lines(&source.text) {
        let place = Place { file: source.file, line };
        let text = text.replace("2>&1", "").replace(">&2", "").replace("&>", ">");
        let words = split_words(&variables.expand(context, place, &text)?, &['#'], &[';', '&']);
        let mut follows_test = false;
        for part in words.split_inclusive(|word| word == ";" || word == "&") {
            let command = part.strip_suffix(&[";".to_owned()]).unwrap_or(part);
            let command = command.strip_suffix(&["&".to_owned()]).unwrap_or(command);
            // The second semicolon of `;;` ends a branch.
            if let Some(block) = blocks.last_mut().filter(|_| part == [";"]) {
                block.adding_branches += usize::from(std::mem::take(&mut block.adds));
            }
            if let [definition] = command.strip_prefix(&["export".to_owned()]).unwrap_or(command)
                && variables.define(definition)
            {
                continue;
            }
            let is_head = command.first().is_some_and(|word| is_one_of(word, BLOCKS));
            let program =
                command.iter().take(2).position(|word| is_command(word)).filter(|_| !is_head);
            let arguments = command[program.map_or(0, |at| at + 1)..].iter();
            let arguments = arguments.take_while(|word| !is_one_of(word, ">* 1>* 2>*"));
            let words: Vec<String> = arguments.flat_map(|word| split_options(word)).collect();
            if words.is_empty() {
                continue;
            }
            let statement = context.statement(place, words)?;
            match statement.keyword() {
                keyword if is_one_of(keyword, BLOCKS) => {
                    blocks.push(Block { head: statements.len(), adds: false, adding_branches: 0 });
                }
                "fi" | "done" | "esac" => {
                    if let Some(Block { head, adds, adding_branches }) = blocks.pop() {
                        let branches = adding_branches + usize::from(adds);
                        // A conditional or loop can be ignored if none of its branches adds services or servers. A
                        // `case` is allowed one such branch, which is assumed to be an init script's `start` branch.
                        if branches <= usize::from(statement.keyword() == "esac") {
                            context.explain(&statements[head], Class::NotNeeded, NO_EFFECT);
                        }
                        blocks.last_mut().into_iter().for_each(|outer| outer.adds |= branches > 0);
                    }
                }
                "[" | "[[" | "test" | "grep" => follows_test = true,
                keyword if is_one_of(keyword, "-A -a -E -e --add-* --edit-*") => {
                    blocks.last_mut().into_iter().for_each(|block| block.adds = true);
                    if follows_test {
                        statements.push(Statement::new(place, vec!["&&".to_owned()]));
                    }
                }
                _ => {}
            }
            statements.push(statement);
        }
    }
    Ok(statements)
}

/// Splits `--weight=2`, `-w2` and `-At` into two words.
fn split_options(word: &str) -> Vec<String> {
    match (word.split_once('='), word.split_at_checked(2)) {
        (Some((option, value)), _) if word.starts_with("--") => vec![option.into(), value.into()],
        (_, Some((option @ ("-A" | "-a" | "-E" | "-e"), rest @ ("t" | "u" | "f")))) => {
            vec![option.into(), format!("-{rest}")]
        }
        (_, Some((option @ ("-w" | "-p" | "-s"), rest))) if !rest.is_empty() => {
            vec![option.into(), rest.into()]
        }
        _ => vec![word.into()],
    }
}
