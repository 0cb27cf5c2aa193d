//! Exports `OpenTelemetry` spans for commands, strong reads and new connections, as children of the
//! application's spans, and propagates a trace from a caller to its handler.
//!
//! ```console
//! $ cargo run -p smalti-examples --example telemetry
//! ```
//!
//! This example prints the spans. To send them to a collector, use the exporter from the
//! `opentelemetry-otlp` crate, and replace `with_simple_exporter` with `with_batch_exporter`.

use std::collections::HashMap;
use std::error::Error;

use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use smalti::collections::Map;
use smalti::functions::Never;
use smalti::{Network, StoreId, unique_id};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

const STOCK: StoreId = unique_id!("stock");

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let exporter = opentelemetry_stdout::SpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter)
        .build();
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    // Smalti emits its spans at the `debug` level.
    let filter = EnvFilter::try_from_env("SMALTI_LOG")
        .unwrap_or_else(|_| EnvFilter::new("info,smalti=debug"));
    tracing_subscriber::registry()
        .with(filter)
        .with(spans)
        .init();

    let network = Network::builder("shop")
        .with_addresses([([127, 0, 0, 1], 0).into()])
        .build()
        .await?;
    let stock = Map::<String, u32>::builder(&network, STOCK)
        .online_writer()
        .await?;
    let delivery = async {
        stock.insert("apples".to_owned(), 12).await?;
        stock.insert("pears".to_owned(), 7).await
    };
    delivery
        .instrument(tracing::info_span!("delivery", supplier = "Anna"))
        .await?;
    trace_a_call(&network)
        .instrument(tracing::info_span!("checkout"))
        .await?;
    network.shutdown().await;
    provider.shutdown()?;
    Ok(())
}

/// Passes the current span to a handler in the W3C headers `traceparent` and `tracestate`.
async fn trace_a_call(network: &Network) -> Result<(), Box<dyn Error>> {
    let handler = network.functions().handler::<String, u32, Never>("price");
    let _handler = handler.serve(|item, call| {
        let headers: HashMap<_, _> = call.metadata.into_iter().collect();
        let span = tracing::info_span!(parent: None, "price", item);
        // This fails only if the span is disabled.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&headers));
        async { Ok(310) }.instrument(span)
    })?;

    let mut headers = HashMap::<String, String>::new();
    TraceContextPropagator::new().inject_context(&tracing::Span::current().context(), &mut headers);
    let mut caller = network
        .functions()
        .caller::<String, u32, Never>("price")
        .build();
    for (key, value) in headers {
        caller = caller.with_metadata(key, value);
    }
    caller.call("apples".to_owned()).await?;
    Ok(())
}
