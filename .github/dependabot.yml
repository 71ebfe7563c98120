# Update the test tools in e2e/tools and the benchmark's clients by hand, because tests and published
# figures depend on their versions.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: {interval: weekly}
    groups:
      compatible:
        update-types: [minor, patch]
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    groups:
      actions:
        patterns: ["*"]
  - package-ecosystem: gomod
    directories: [/docs/examples/orders-go, /docs/examples/receivers]
    schedule: {interval: monthly}
    groups:
      go-example:
        patterns: ["*"]
  - package-ecosystem: pip
    directories: [/docs/examples/orders-python, /docs/examples/chunk-reader]
    schedule: {interval: monthly}
    groups:
      python-examples:
        patterns: ["*"]
  - package-ecosystem: npm
    directory: /docs/examples/orders-typescript
    schedule: {interval: monthly}
    groups:
      typescript-example:
        patterns: ["*"]
  - package-ecosystem: maven
    directory: /docs/examples/orders-java
    schedule: {interval: monthly}
    groups:
      java-example:
        patterns: ["*"]
