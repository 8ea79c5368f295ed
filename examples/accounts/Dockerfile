# Build it from the top of the repository: docker build -f examples/accounts/Dockerfile -t accounts:dev .
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release -p accounts && strip -o /accounts target/release/accounts

FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /accounts /usr/local/bin/
ENTRYPOINT ["/usr/local/bin/accounts"]
