//! Macros that expand to the version and the commit of a program.
//!
//! A build script would make cargo recompile its whole package after every commit, and every crate that depends on the
//! package. A macro affects only the target that calls it. Call these macros in programs, and never in a library.

mod source;

use std::path::Path;

use proc_macro::TokenStream;

/// Expands to the text of `--version`, such as `0.7.0 (0123456789ab)`.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    expand(|commit| format!("{} ({commit})", env!("CARGO_PKG_VERSION")))
}

/// Expands to the abbreviated commit, or to `unknown`. The suffix `-dirty` marks uncommitted changes.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    expand(str::to_owned)
}

/// Builds a constant expression of type `&str`. Its unused constants register the inputs in the compiler's dependency
/// file, so that cargo recompiles the caller when an input changes.
fn expand(text: impl Fn(&str) -> String) -> TokenStream {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let variable = std::env::var("HOLDFAST_COMMIT").ok();
    let source = source::find(variable.as_deref(), include_str!("../archive-commit"), &workspace);
    let files =
        source.inputs.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});"));
    let code = format!(
        "{{ const _: Option<&str> = option_env!(\"HOLDFAST_COMMIT\"); {} {:?} }}",
        files.collect::<String>(),
        text(&source.commit)
    );
    code.parse().expect("the expansion is valid Rust")
}
