# An image with the server, which keeps its logs in the volume /data: see docs/operate/containers.md.
# packaging/test-image tests the last stage.
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends musl-tools
WORKDIR /proglog
COPY . .
RUN target=$(uname -m)-unknown-linux-musl && rustup target add "$target" wasm32-wasip1 wasm32-unknown-unknown && \
    cargo build --profile release-lto --locked --package proglog-host --features grpc,nats,postgres --target "$target" && \
    cp "target/$target/release-lto/proglog" /usr/local/bin/

# The program is static. The system provides the shell for the health check and for `docker exec`.
FROM debian:bookworm-slim
# The system's certificate authorities, for NATS or PostgreSQL over TLS and for the keys of an identity provider.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /usr/local/bin/proglog /usr/local/bin/
RUN groupadd --system --gid 999 proglog && useradd --system --uid 999 --gid 999 proglog && install -d -o proglog /data
# Kubernetes can check `runAsNonRoot` only for a number.
USER 999:999
VOLUME /data
# Other machines can reach the container only through a port that is published. See docs/operate/server.md, "Who may use it".
ENV PROGLOG_DIR=/data PROGLOG_LISTEN=0.0.0.0:8080
EXPOSE 8080
COPY packaging/healthcheck /usr/local/bin/proglog-healthcheck
HEALTHCHECK --timeout=5s --start-period=5m CMD ["proglog-healthcheck"]
ENTRYPOINT ["proglog"]
CMD ["serve"]
