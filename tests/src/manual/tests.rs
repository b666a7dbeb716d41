//! Checks that everything to which the manual refers exists: pages, headings, source files and tests.

use std::collections::BTreeSet;

use super::*;

/// Returns all files below `dir`, except build output and hidden files.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .filter(|entry| {
            entry.file_name() != "target" && !entry.file_name().to_string_lossy().starts_with('.')
        })
        .flat_map(
            |entry| if entry.path().is_dir() { files(&entry.path()) } else { vec![entry.path()] },
        )
        .collect()
}

fn files_with_extension(extension: &str) -> Vec<PathBuf> {
    let mut found = files(&repository());
    found.retain(|path| path.extension().is_some_and(|actual| actual == extension));
    assert!(found.len() > 20, "found only {found:?}");
    found
}

/// Whether a link in the file `from` leads to an existing file and heading.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    target.exists()
        && (anchor.is_empty() || Page::read(&target).unwrap().anchors.iter().any(|a| a == anchor))
}

/// Returns a page's relative links that point to a missing file or heading.
fn broken_links(path: &Path) -> Vec<String> {
    let links = Page::read(path).unwrap().links.into_iter();
    links.filter(|link| !link.contains("://") && !resolves(path, link)).collect()
}

/// Applies `check` to every page, and fails if `check` returns any findings.
#[track_caller]
fn assert_no_page_has(check: impl Fn(&Path) -> Vec<String>) {
    let mut findings = Vec::new();
    for page in files_with_extension("md") {
        findings
            .extend(check(&page).iter().map(|finding| format!("{}: {finding}", page.display())));
    }
    assert!(findings.is_empty(), "not found:\n{}", findings.join("\n"));
}

#[test]
fn links_to_missing_files_and_headings_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("a.md");
    std::fs::write(
        dir.path().join("b.md"),
        "# `make test`, twice\n# Same\n# Same\n```\n# Code\n```\n",
    )
    .unwrap();
    let good = "[1](b.md#make-test-twice) [2](b.md#same-1) [3](#top) [4](https://example.org/x)";
    std::fs::write(&page, format!("# Top\n{good} [5](c.md) [6](b.md#code) [7](#same)")).unwrap();
    assert_eq!(broken_links(&page), ["c.md", "b.md#code", "#same"]);
}

#[test]
fn relative_links_point_to_existing_targets() {
    assert_no_page_has(broken_links);
}

#[test]
fn pages_named_in_messages_alerts_and_comments_exist() {
    let mut links = BTreeSet::new();
    for text in files(&repository()).iter().flat_map(std::fs::read_to_string) {
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/_-.#".contains(c));
        links.extend(
            words
                .filter(|word| word.starts_with("docs/") && word.contains(".md"))
                .map(|word| word.trim_end_matches('.').to_owned()),
        );
    }
    assert!(links.len() > 50, "{links:?}");
    links.retain(|link| !resolves(&repository().join("README.md"), link));
    assert!(links.is_empty(), "not found: {links:#?}");
}

#[test]
fn every_page_is_linked_from_an_index() {
    let docs = repository().join("docs");
    let indexes =
        ["README.md", "ARCHITECTURE.md"].map(|index| Page::read(&docs.join(index)).unwrap());
    let links = indexes.iter().flat_map(|index| &index.links);
    let linked: BTreeSet<_> =
        links.map(|link| docs.join(link.split('#').next().unwrap())).collect();
    let mut pages = files_with_extension("md");
    pages.retain(|page| {
        page.starts_with(&docs) && *page != docs.join("README.md") && !linked.contains(page)
    });
    assert!(pages.is_empty(), "not in the index: {pages:#?}");
}

/// A page may cite a file by a suffix of its path, such as the file name alone.
#[test]
fn cited_source_files_exist() {
    let sources = files_with_extension("rs");
    assert_no_page_has(|page| {
        let prose = Page::read(page).unwrap().prose;
        let words = prose.split(|c: char| !c.is_alphanumeric() && !"/_-.".contains(c));
        let cited = words
            .map(|word| word.trim_end_matches('.'))
            .filter(|word| word.ends_with(".rs") && word.len() > 3);
        let missing = |file: &&str| !sources.iter().any(|source| source.ends_with(file));
        cited.filter(|word| !word.starts_with("//")).filter(missing).map(str::to_owned).collect()
    });
}

#[test]
fn tests_named_by_invariants_exist() {
    let sources: String = files_with_extension("rs")
        .iter()
        .map(|path| std::fs::read_to_string(path).unwrap())
        .collect();
    let mut prose = Page::read(&repository().join("docs/ARCHITECTURE.md")).unwrap().prose;
    let comments = sources.lines().map(str::trim_start).map(|line| line.strip_prefix("//"));
    let mut is_invariant = false;
    for comment in comments {
        is_invariant = comment.is_some_and(|text| is_invariant || text.contains("Invariant:"));
        prose.extend(comment.filter(|_| is_invariant));
    }
    let words = prose.split(|c: char| !c.is_alphanumeric() && c != '_');
    let cited: Vec<_> = words.filter(|word| word.matches('_').count() >= 3).collect();
    assert!(cited.len() > 20, "found only {cited:?}");
    let missing: Vec<_> =
        cited.iter().filter(|name| !sources.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "no such tests: {missing:#?}");
}
