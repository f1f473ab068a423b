//test:tier gate
package routing
