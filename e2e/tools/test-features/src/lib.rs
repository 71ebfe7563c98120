//! This crate has no code, and no crate depends on it.
//!
//! Cargo compiles a package once for each set of features, and so everything that depends on it.
//! `make demo` selects this crate, whose manifest lists the features that the rest of the workspace
//! adds to the demo's dependencies. `make check` can then reuse them. The test
//! `tests_reuse_the_dependencies_of_the_demo` reports a missing feature.

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    /// Returns the value of a variable of the Makefile.
    fn make_variable(name: &str) -> String {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Makefile");
        let makefile = std::fs::read_to_string(path).unwrap();
        let (_, rest) = makefile.split_once(&format!("\n{name} := ")).unwrap();
        rest.lines().next().unwrap().to_owned()
    }

    /// Returns each package of a build with its features.
    fn packages(selection: &str, edges: &str) -> BTreeSet<String> {
        let output = Command::new(env!("CARGO"))
            .args(["tree", "--locked", "--prefix=none", "--format={p} {f}"])
            .args(["--color=never", "--edges", edges])
            .args(selection.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let tree = String::from_utf8(output.stdout).unwrap();
        let lines = tree.lines().filter(|line| !line.is_empty());
        lines.map(|line| line.replace(" (*)", "")).collect()
    }

    #[test]
    fn tests_reuse_the_dependencies_of_the_demo() {
        // Build scripts and macros have their own features, so the second pass leaves them out.
        for edges in ["normal,build", "normal,no-proc-macro"] {
            let demo = packages(&make_variable("DEMO_SELECTION"), edges);
            let tests = packages("--workspace", &format!("{edges},dev"));
            let different = demo.difference(&tests);
            let names: Vec<_> = different.filter_map(|it| it.split(' ').next()).collect();
            assert_eq!(
                names.join(" "),
                make_variable("DEMO_CRATES"),
                "add the features that `cargo tree --workspace --edges features --invert PACKAGE` \
                 shows for the others to e2e/tools/test-features/Cargo.toml"
            );
        }
    }
}
