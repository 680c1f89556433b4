-- One row for each cluster and resource. It has no key, so that a dump can add its row to the present one.
CREATE TABLE IF NOT EXISTS verdict_cluster.marker (
    cluster  text   NOT NULL,
    resource text   NOT NULL,
    at_ms    bigint NOT NULL,
    exact_in oid
);
ALTER TABLE verdict_cluster.marker REPLICA IDENTITY FULL
