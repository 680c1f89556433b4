/** The databases and the headers of events. It is no API, and can change in any release. */
package dev.verdict.internal.events;
