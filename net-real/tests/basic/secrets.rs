//! Secret settings that the builder rejects.

use smalti::Network;
use smalti::network::Error;

#[tokio::test]
async fn settings_that_protect_nothing_are_rejected() {
    let open = || {
        let builder = Network::builder("misused").no_auto_bootstrap();
        builder.with_addresses([([127, 0, 0, 1], 0).into()])
    };
    let closed = || open().with_network_secret("a sufficiently long secret");
    for (builder, expected) in [
        (open().with_network_secret(""), Error::EmptySecret),
        (open().with_network_secret(" \n"), Error::EmptySecret),
        (closed().with_accepted_secret(""), Error::EmptySecret),
        (closed().with_secret_key(""), Error::EmptyKey),
        (closed().with_open_network(), Error::OpenNetworkWithSecret),
        (
            open().with_accepted_secret("a sufficiently long secret"),
            Error::AcceptedSecretWithoutPrimary,
        ),
    ] {
        assert_eq!(builder.build().await.err(), Some(expected));
    }
}
