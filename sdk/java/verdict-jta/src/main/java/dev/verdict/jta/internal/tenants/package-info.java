/** Keeps the schema and the tenant of each handle of a connection. It is no API, and can change in any release. */
package dev.verdict.jta.internal.tenants;
