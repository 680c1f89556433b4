/** Reads SQL text, and checks databases and their sessions. It is no API, and can change in any release. */
package dev.verdict.jta.internal.db;
