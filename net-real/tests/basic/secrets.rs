//! Secret settings that the builder rejects.

use smalti::Network;

#[tokio::test]
async fn settings_that_protect_nothing_are_rejected() {
    let open = || {
        let builder = Network::builder("misused").no_auto_bootstrap();
        builder.with_addresses([([127, 0, 0, 1], 0).into()])
    };
    let closed = || open().with_network_secret("a sufficiently long secret");
    for (builder, expected) in [
        (open().with_network_secret(""), "a network secret is empty"),
        (
            open().with_network_secret(" \n"),
            "a network secret is empty",
        ),
        (
            closed().with_accepted_secret(""),
            "a network secret is empty",
        ),
        (closed().with_secret_key(""), "the node key is empty"),
        (closed().with_open_network(), "declared open"),
        (
            open().with_accepted_secret("a sufficiently long secret"),
            "has no effect",
        ),
    ] {
        let error = builder.build().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
