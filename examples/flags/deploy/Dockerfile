# Builds the flags service and the `smalti` command from source. The build context is the root of
# the repository. To build an image without a registry, use `build-local-image`.
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release -p flags -p smalti-cli

FROM debian:bookworm-slim
COPY --from=build /src/target/release/flags /src/target/release/smalti /usr/local/bin/
RUN install -d -o 65532 -g 65532 /data
# One arena lowers the peak memory of glibc's allocator.
ENV MALLOC_ARENA_MAX=1
USER 65532:65532
EXPOSE 4433/udp 8080 9464
CMD ["flags", "node"]
