# From the root of the repository: docker build -f kv/package/Dockerfile -t raftkv .
FROM rust:1-trixie AS build
WORKDIR /raftkv
COPY . .
RUN cargo build --release --locked -p kv && kv/package/notices target/licenses

FROM debian:trixie-slim
RUN useradd --uid 7001 --user-group --home-dir /data --shell /usr/sbin/nologin raftkv && install -d -o raftkv -g raftkv -m 700 /data
COPY --from=build /raftkv/target/release/raftkv /usr/local/bin/
COPY --from=build /raftkv/target/licenses /usr/share/doc/raftkv/licenses
COPY kv/package/entrypoint /usr/local/bin/
COPY kv/package/alerts.yml /usr/share/raftkv/
ENV RAFTKV_DATA=/data RAFTKV_LISTEN=0.0.0.0:7001 RAFTKV_LISTEN_PEERS=0.0.0.0:8001
EXPOSE 7001 8001
VOLUME /data
# Switches to the user raftkv with setpriv, and runs `raftkv server`.
ENTRYPOINT ["/usr/local/bin/entrypoint"]
