//! The quick start shows the example programs unchanged. `client/conformance/quick_start.py` runs them.

#[test]
fn the_programs_on_the_page_equal_the_example_files() {
    let page = include_str!("../../../../docs/quick-start.md");
    for (language, program) in [
        ("rust", include_str!("../../examples/cart.rs")),
        ("python", include_str!("../../../python/examples/cart.py")),
        ("ts", include_str!("../../../typescript/examples/cart.ts")),
        ("go", include_str!("../../../go/examples/cart/main.go")),
    ] {
        let block = format!("```{language}\n{program}```\n");
        assert!(page.contains(&block), "copy the {language} example into docs/quick-start.md");
    }
}
