/** Changes to Spring's caches that wait for a caller's outcome. It is no API, and can change in any release. */
package dev.verdict.spring.internal.caches;
