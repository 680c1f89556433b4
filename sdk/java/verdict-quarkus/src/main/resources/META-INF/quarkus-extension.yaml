name: Verdict
artifact: dev.verdict:verdict-quarkus::jar:${project.version}
description: Commits the data sources and services of a transaction together, through a Verdict cluster.
metadata:
  keywords: [transaction, jta, xa]
  categories: [data]
  config: [verdict.]
