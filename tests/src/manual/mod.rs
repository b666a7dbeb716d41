//! Reads the manual's Markdown pages, so that tests can check their links and run their commands.

#[cfg(test)]
mod chart;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// The repository's top directory.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in a workspace").to_owned()
}

/// A fenced code block.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// The word after the opening fence.
    pub language: String,
    /// The lines between the fences.
    pub text: String,
}

/// The parts of a Markdown page that tests check.
#[derive(Debug, Default)]
pub struct Page {
    /// The destinations of the page's links and images.
    pub links: Vec<String>,
    /// The anchors that GitHub generates for the page's headings.
    pub anchors: Vec<String>,
    /// The page's fenced code blocks, in order.
    pub blocks: Vec<Block>,
    /// The page's text and inline code, without the code blocks.
    pub prose: String,
}

impl Page {
    /// Reads a page from a file.
    pub fn read(path: &Path) -> Result<Page> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Page::parse(&text))
    }

    /// Parses a page.
    pub fn parse(markdown: &str) -> Page {
        let mut page = Page::default();
        let mut heading_start = 0;
        let mut block: Option<Block> = None;
        for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Start(Tag::Heading { .. }) => heading_start = page.prose.len(),
                Event::End(TagEnd::Heading(_)) => {
                    page.add_anchor(slug(&page.prose[heading_start..]));
                    page.prose.push('\n');
                }
                Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) => {
                    block = Some(Block { language: language.into_string(), text: String::new() });
                }
                Event::End(TagEnd::CodeBlock) => page.blocks.extend(block.take()),
                Event::Text(text) | Event::Code(text) => {
                    block.as_mut().map_or(&mut page.prose, |block| &mut block.text).push_str(&text);
                }
                Event::SoftBreak
                | Event::End(TagEnd::Paragraph | TagEnd::Item | TagEnd::TableCell) => {
                    page.prose.push('\n');
                }
                _ => {}
            }
        }
        page
    }

    /// Adds a heading's anchor. Repeated headings get the suffixes `-1`, `-2` and so on.
    fn add_anchor(&mut self, slug: String) {
        let numbered = (1..).map(|n| format!("{slug}-{n}"));
        let unused = std::iter::once(slug.clone())
            .chain(numbered)
            .find(|anchor| !self.anchors.contains(anchor));
        self.anchors.extend(unused);
    }
}

/// Converts a heading to lower case, replaces spaces by hyphens and removes other punctuation.
fn slug(heading: &str) -> String {
    heading
        .to_lowercase()
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}
