//! Runs the `telemetry` example as a process.

#[test]
fn the_spans_of_commands_and_handlers_are_children_of_application_spans() {
    // `cargo test` builds the examples in a sibling of the test binary's directory.
    let test = std::env::current_exe().expect("the test binary should have a path");
    let output = std::process::Command::new(test.with_file_name("../examples/telemetry")).output();
    let output = output
        .expect("failed to start the example; run `cargo build -p smalti-examples --examples`");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}");
    // Returns the value of the span's attribute with the given label.
    let field = |span: &str, label: &str| {
        let mut fields = span.lines().filter_map(|line| line.split_once(" : "));
        let found = fields.find(|(name, _)| name.trim() == label);
        found.map(|(_, value)| value.to_owned())
    };
    let spans: Vec<&str> = printed.split("\n\tName ").skip(1).collect();
    let of = |name: &str| {
        let is_called = |span: &&str| span.trim_start().starts_with(&format!(": {name}\n"));
        spans.iter().copied().filter(is_called).collect::<Vec<_>>()
    };
    let delivery = field(of("delivery")[0], "SpanId");
    assert!(delivery.is_some(), "{printed}");
    let mut commands = of("execute");
    commands.retain(|span| field(span, "ParentSpanId") == delivery);
    assert_eq!(commands.len(), 2, "{printed}");
    assert!(commands[0].contains("stock"), "{printed}");
    let caller = of("checkout")[0];
    let handler = of("price")[0];
    assert_eq!(
        field(handler, "ParentSpanId"),
        field(caller, "SpanId"),
        "{printed}"
    );
}
