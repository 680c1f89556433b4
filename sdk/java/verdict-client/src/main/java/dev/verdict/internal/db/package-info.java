/** Statements and local transactions in JDBC. It is no API, and can change in any release. */
package dev.verdict.internal.db;
