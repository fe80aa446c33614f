package kvnode

// HasSession is for the tests.
func (c *Client) HasSession() bool { return c.current.Load().currentSession() != nil }
