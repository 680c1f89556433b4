/** Names of branches, and the errors of XA and JDBC. It is no API, and can change in any release. */
package dev.verdict.jta.internal.xa;
